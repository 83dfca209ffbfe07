//! Compares a database in memory with real Redis. The cache proxy's tests run the same comparison against a cluster.

mod differential;
mod dump;
mod hyperloglog;
mod session;
mod trimming;

use differential::{Connection, RedisServer};
use redis_model::{Database, Options};
use session::Session;

/// `SEEDS=FIRST..END` runs other seeds, or more of them.
#[test]
fn random_commands_get_the_replies_of_redis() {
    let Some(redis) = RedisServer::start() else { return };
    for seed in differential::seeds(0..10) {
        let database = Database::in_memory(Options::default()).expect("starts its threads");
        differential::run(
            seed,
            4000,
            &mut Connection::open(redis.port),
            &mut Session::new(database.handle()),
        );
    }
}

#[test]
fn every_command_has_a_template() {
    let missing = redis_model::commands()
        .map(|spec| spec.name)
        .filter(|name| !differential::has_template(name));
    // Scripts wrap other requests. The replies of the rest depend on the time or on other connections.
    let is_exempt = |name: &&str| name.starts_with("eval") || ["time", "publish", "spublish", "pubsub", "script"].contains(name);
    assert_eq!(missing.filter(|name| !is_exempt(name)).collect::<Vec<_>>(), [""; 0]);
}
