//! The priority of a keyspace is the default and the ceiling of its requests.

use base::priority::Priority::{High, Low, Medium};
use proto::ferrite_tenant::{self, KeyspacePolicy, Policy, Quota};

use super::*;

/// Records the priority of each read.
struct RecordingKv(MemKv, Mutex<Vec<Priority>>);

impl Kv for RecordingKv {
    fn snapshot(&self, ctx: &kv::Context, now: MonoTime, reply: Reply<SnapshotRef>) {
        self.1.lock().push(ctx.priority);
        self.0.snapshot(ctx, now, reply);
    }

    fn snapshot_at(&self, ctx: &kv::Context, index: u64, reply: Reply<SnapshotRef>) {
        self.0.snapshot_at(ctx, index, reply);
    }

    fn write(&self, ctx: &kv::Context, changes: Vec<Modify>, deadline: MonoTime, reply: Reply<()>) {
        self.0.write(ctx, changes, deadline, reply);
    }
}

#[tokio::test]
async fn the_key_decides_the_priority_unless_the_request_asks_for_a_low_one() {
    for (of_keyspace, expected) in [
        (ferrite_tenant::Priority::Unset, [Low, Medium, High]),
        (ferrite_tenant::Priority::Low, [Low, Low, Low]),
        (ferrite_tenant::Priority::Medium, [Low, Medium, Medium]),
        (ferrite_tenant::Priority::High, [Low, High, High]),
    ] {
        let kv = Arc::new(RecordingKv(MemKv::whole(), Mutex::default()));
        let service = service(kv.clone(), V2);
        let quota = Some(Quota {
            priority: of_keyspace.into(),
            ..Quota::default()
        });
        service.handlers.guard.registry.install(&Policy {
            version: 1,
            keyspaces: vec![KeyspacePolicy {
                id: 1,
                quota,
                ..KeyspacePolicy::default()
            }],
            ..Policy::default()
        });
        for (asked, expected) in [1, 0, 16].into_iter().zip(expected) {
            // The context names keyspace 0.
            let mut context = context(V2);
            context.resource_control_context.get_or_insert_default().override_priority = asked;
            let get = Request::RawGet(RawGetRequest {
                context: Some(context.into()),
                key: key(V2, "k"),
                ..Default::default()
            });
            unary(&service, get.clone()).await.unwrap();
            batched(&service, vec![vec![(1, get.clone()), (2, get)]]).await;
            assert_eq!(std::mem::take(&mut *kv.1.lock()), [expected; 3], "{of_keyspace:?}, {asked}");
        }
    }
}
