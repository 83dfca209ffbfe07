//! Append rejections that arrive after later acknowledgements.

use super::*;

#[test]
fn a_late_rejection_does_not_move_next_index_below_match_index() {
    for (rejected, hint, hint_term) in [(6, 5, 0), (6, 5, 5), (7, 5, 5), (7, 6, 5)] {
        let mut peer = lead_three_of_seed(1);
        let fx = peer.step(START, [write("a", Box::new(|_| ()))]);
        let _ = settle(&mut peer, START, fx);
        let progress = peer.node.raft.mut_prs().get_mut(2).unwrap();
        progress.become_probe();
        progress.next_idx = rejected + 1;
        let rejection = from_peer(2, MsgAppendResponse, 6, |message| {
            (message.reject, message.index) = (true, rejected);
            (message.reject_hint, message.log_term) = (hint, hint_term);
        });
        let _ = peer.step(START, [rejection]);
        let progress = peer.node.raft.prs().get(2).unwrap();
        assert_eq!((progress.matched, progress.next_idx), (6, 7), "{rejected} {hint} {hint_term}");
    }
}

#[test]
fn a_commit_index_beyond_the_log_reports_lost_entries() {
    for (term, commit, lost) in [(5, 5, None), (4, 9, None), (5, 6, Some(6)), (7, 9, Some(9))] {
        let heartbeat = from_peer(2, MsgHeartbeat, term, |message| message.commit = commit);
        let mut peer = peer(&[1, 2, 3]);
        assert_eq!(peer.step(START, [heartbeat]).lost_index, lost, "{term} {commit}");
        assert_eq!(peer.committed_index(), 5);
    }
}
