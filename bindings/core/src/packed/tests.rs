use super::*;
use crate::Class;

fn hub() -> &'static Hub {
    Box::leak(Box::new(Hub::awaited()))
}

/// Returns the call ID and status of each frame.
fn frames(mut bytes: &[u8]) -> Vec<(u64, u8)> {
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let mut reader = Reader::new(bytes);
        let length = reader.u32().expect("length") as usize;
        frames.push((reader.u64().expect("id"), reader.u8().expect("status")));
        bytes = &bytes[4 + length..];
    }
    frames
}

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_le_bytes()[..], text.as_bytes()].concat()
}

#[test]
fn every_call_produces_one_frame() {
    let hub = hub();
    let connect = [text("nonsense"), text("")].concat();
    let mut completions = Vec::new();
    for id in 0..100 {
        assert!(hub.submit(0, op::RAW_CONNECT, id, &connect).is_none());
        hub.cancel(id);
    }
    while completions.len() < 100 {
        completions.extend(frames(&hub.wait()));
    }
    completions.sort();
    assert!(completions.iter().map(|(id, _)| *id).eq(0..100), "{completions:?}");
    let classes = [Class::Configuration as u8, Class::Cancelled as u8];
    assert!(
        completions.iter().all(|(_, status)| classes.contains(status)),
        "{completions:?}"
    );
    assert!(hub.take().is_empty() && hub.calls.lock().expect("no panic").is_empty());
}

#[test]
fn oversized_completions_are_delivered_separately() {
    let hub = hub();
    let sizes = [10, 5000, 20];
    for (id, size) in (0..).zip(sizes) {
        hub.end(id, Ok(Reply::Value(Some(vec![0; size].into()))));
    }
    let deliver = |capacity| hub.wait_and_deliver(|bytes| if bytes.len() <= capacity { Ok(frames(bytes)) } else { Err(()) });
    assert_eq!(deliver(0), Err(()));
    assert_eq!(deliver(1000), Ok(vec![(0, 0)]), "nothing was lost");
    assert_eq!(
        deliver(1000),
        Ok(vec![(1, Class::Internal as u8)]),
        "in place of what is too large"
    );
    assert_eq!(deliver(1000), Ok(vec![(2, 0)]));
    assert!(hub.take().is_empty());
}

#[test]
fn batch_submits_every_complete_operation() {
    let hub = hub();
    let connect = [text("nonsense"), text("")].concat();
    let mut operations = Vec::new();
    for id in 0..50u64 {
        operations.extend(0u64.to_le_bytes());
        operations.push(op::RAW_CONNECT);
        operations.extend(id.to_le_bytes());
        operations.extend((connect.len() as u32).to_le_bytes());
        operations.extend(&connect);
    }
    // The last one is cut off.
    hub.submit_all(&operations[..operations.len() - 1]);
    let mut completions = Vec::new();
    while completions.len() < 49 {
        completions.extend(frames(&hub.wait()));
    }
    completions.sort();
    assert!(completions.iter().map(|(id, _)| *id).eq(0..49), "{completions:?}");
    assert!(
        completions.iter().all(|(_, status)| *status == Class::Configuration as u8),
        "{completions:?}"
    );
    assert_eq!(hub.in_flight.load(Ordering::Relaxed), 0);
}

#[test]
fn malformed_arguments_fail_the_call() {
    let hub = hub();
    let status = |handle, operation, arguments: &[u8]| frames(&hub.call(handle, operation, arguments, || false))[0].1;
    let cut = &text("127.0.0.1:1")[..7];
    for arguments in [cut, &[0xff; 4][..], &[]] {
        assert_eq!(status(0, op::RAW_CONNECT, arguments), Class::Configuration as u8);
    }
    let more = [text("nonsense"), text(""), vec![1]].concat();
    assert_eq!(status(0, op::RAW_CONNECT, &more), Class::Configuration as u8);
    assert_eq!(status(7, op::GET, &text("k")), Class::Closed as u8);
}

#[test]
fn mutations_keep_their_sign_and_expiry() {
    let encode = |kind: u8, expiry: u8| {
        let (operand, number) = (i64::MIN.to_le_bytes(), 1500u64.to_le_bytes());
        [
            vec![1, 0, 0, 0, kind],
            text("k"),
            text(""),
            operand.to_vec(),
            vec![expiry],
            number.to_vec(),
        ]
        .concat()
    };
    let decode = |bytes: Vec<u8>| Reader::new(&bytes).mutations().map_err(|failure| failure.class);
    let min = crate::Mutation::min("k", i64::MIN);
    assert_eq!(decode(encode(3, 0)), Ok(vec![min.clone()]));
    assert_eq!(
        decode(encode(3, 1)),
        Ok(vec![min.clone().with_ttl(Duration::from_millis(1500))])
    );
    assert_eq!(
        decode(encode(3, 2)),
        Ok(vec![min.with_ttl(std::time::UNIX_EPOCH + Duration::from_millis(1500))])
    );
    assert_eq!(
        decode(encode(5, 1)),
        Ok(vec![
            crate::Mutation::put("k", "").keep_ttl().with_ttl(Duration::from_millis(1500))
        ])
    );
    for invalid in [encode(6, 0), encode(3, 4), vec![0xff; 4]] {
        assert_eq!(decode(invalid), Err(Class::Configuration));
    }
}
