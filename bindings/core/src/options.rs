//! Parses options from comma-separated `name=value` text, so that all languages accept the same ones and report the same errors.

use std::str::FromStr;
use std::time::Duration;

use base::TimeSpan;
use base::secret::{hide, is_key_text};
use client::{
    Api, ClientOptions, Isolation, KeyRange, Keyspace, LeaseOptions, LockWait, Profile, ReadFrom, RunOptions, TlsOptions,
    TxnOptions, WatchOptions,
};

use crate::Failure;

/// Parses the arguments of a connection: [`endpoints`] and the options of [`client()`]. The path of a [`Profile`], which ends in
/// `.profile`, can take the place of the endpoints. The options override its keyspace and certificates.
pub fn connection(address: &str, options: &str) -> Result<(Vec<String>, ClientOptions), Failure> {
    if is_key_text(address) {
        let message = "the address is the text of a profile or a key: write it to NAME.profile, and pass that path";
        return Err(Failure::configuration(message.to_owned()));
    }
    let options = client(options)?;
    if !address.ends_with(".profile") {
        return Ok((endpoints(address)?, options));
    }
    let profile = Profile::load(address).map_err(|error| Failure::configuration(base::log::chain(&error).to_string()))?;
    Ok((profile.endpoints.clone(), profile.complete(options)))
}

/// Parses [`ClientOptions`], such as `deadline=500ms,keyspace=orders`. `keyspace` and `keyspace-id` select API V2. `ca`, `cert`
/// and `key` enable TLS; each is PEM text, or the path of a PEM file without a comma.
pub fn client(text: &str) -> Result<ClientOptions, Failure> {
    let mut options = ClientOptions::default();
    let [mut ca, mut cert, mut key] = [""; 3];
    for (name, value) in pairs(text)? {
        match name {
            "deadline" => options.deadline = time(name, value)?,
            "keyspace" => options.api = Api::V2(Keyspace::Name(value.to_owned())),
            "keyspace-id" => options.api = Api::V2(Keyspace::Id(parse(name, value, "a number below 16777216")?)),
            "batch-commands" => options.batch_commands = flag(name, value)?,
            "connections" => options.connections = connections(name, value)?,
            "retry-undetermined" => options.retry_undetermined = flag(name, value)?,
            "serializable" => options.isolation = isolation_of(name, value)?,
            "answer-bytes-max" => options.answer_bytes_max = parse(name, value, "a number of bytes")?,
            "ca" => ca = value,
            "cert" => cert = value,
            "key" => key = value,
            _ => {
                return Err(unknown(
                    name,
                    "deadline, keyspace, keyspace-id, batch-commands, connections, retry-undetermined, answer-bytes-max, serializable, \
                     ca, cert, key",
                ));
            }
        }
    }
    let tls = TlsOptions::from_options(ca, cert, key);
    options.tls = tls.map_err(|missing| Failure::configuration(format!("options ca, cert and key: {missing}")))?;
    Ok(options)
}

/// Parses [`TxnOptions`], such as `pessimistic,lock-wait=no`.
pub fn txn(text: &str) -> Result<(TxnOptions, Option<Isolation>), Failure> {
    let (mut options, mut isolation) = Default::default();
    for (name, value) in pairs(text)? {
        set_txn_option(&mut options, &mut isolation, name, value, "")?;
    }
    Ok((options, isolation))
}

/// Parses [`RunOptions`]: `lock-after` and the options of [`txn`]. Here `deadline` is that of the whole run.
pub fn run(text: &str) -> Result<(RunOptions, Option<Isolation>), Failure> {
    let (mut options, mut isolation) = (RunOptions::default(), None);
    for (name, value) in pairs(text)? {
        match name {
            "deadline" => options.deadline = time(name, value)?,
            "lock-after" if value == "never" => options.lock_after = u32::MAX,
            "lock-after" => options.lock_after = parse(name, value, "a number of conflicts, or never")?,
            _ => set_txn_option(&mut options.txn, &mut isolation, name, value, ", lock-after")?,
        }
    }
    Ok((options, isolation))
}

/// `other_names` ends the list of valid names in an error.
fn set_txn_option(
    options: &mut TxnOptions,
    isolation: &mut Option<Isolation>,
    name: &str,
    value: &str,
    other_names: &str,
) -> Result<(), Failure> {
    match name {
        "pessimistic" => options.pessimistic = flag(name, value)?,
        "serializable" => *isolation = Some(isolation_of(name, value)?),
        "async-commit" => options.async_commit = flag(name, value)?,
        "one-phase" => options.one_phase = flag(name, value)?,
        "causal" => options.causal = flag(name, value)?,
        "deadline" => options.deadline = Some(time(name, value)?),
        "lock-wait" => {
            options.lock_wait = match value {
                "deadline" => LockWait::Deadline,
                "no" => LockWait::No,
                _ => LockWait::For(time(name, value)?),
            }
        }
        _ => {
            let known = format!("pessimistic, serializable, async-commit, one-phase, causal, deadline, lock-wait{other_names}");
            return Err(unknown(name, &known));
        }
    }
    Ok(())
}

/// Parses [`LeaseOptions`], such as `ttl=30s,wait=0`.
pub fn lease(text: &str) -> Result<LeaseOptions, Failure> {
    let (mut options, mut wait) = (LeaseOptions::default(), Duration::MAX);
    for (name, value) in pairs(text)? {
        match name {
            "ttl" => options = LeaseOptions::new(time(name, value)?),
            "wait" => wait = time(name, value)?,
            _ => return Err(unknown(name, "ttl, wait")),
        }
    }
    Ok(options.wait(wait))
}

/// Parses [`WatchOptions`], such as `snapshot,progress-interval=1s`, and returns them with the range to watch. With `match=prefix`
/// or `match=key`, the start of `range` is a prefix or the only key.
pub fn watch(mut range: KeyRange, text: &str) -> Result<(KeyRange, WatchOptions), Failure> {
    let mut options = WatchOptions::default();
    for (name, value) in pairs(text)? {
        match name {
            "after" => options.after = Some(parse(name, value, "a checkpoint or a timestamp")?),
            "snapshot" => options.snapshot = flag(name, value)?,
            "old-values" => options.old_values = flag(name, value)?,
            "progress-interval" => options.progress_interval = time(name, value)?,
            "buffer-bytes-max" => options.buffer_bytes_max = parse(name, value, "a number of bytes")?,
            "split-transactions" => options.split_transactions = flag(name, value)?,
            "skip-erased" => options.skip_erased = flag(name, value)?,
            "accept-omissions" => options.accept_omissions = flag(name, value)?,
            "name" => options.name = value.to_owned(),
            "match" => {
                range = match value {
                    "range" => range,
                    "prefix" if range.end.is_empty() => KeyRange::prefix(range.start),
                    "key" if range.end.is_empty() => KeyRange::key(range.start),
                    _ => {
                        let message = format!("match={value}: expected range, or else prefix or key without an end key");
                        return Err(Failure::configuration(message));
                    }
                }
            }
            _ => {
                return Err(unknown(
                    name,
                    "after, snapshot, old-values, progress-interval, buffer-bytes-max, split-transactions, skip-erased, \
                     accept-omissions, name, match",
                ));
            }
        }
    }
    Ok((range, options))
}

/// Parses a [`ReadFrom`]: `leader`, `replica` or `stale`.
pub fn read_from(text: &str) -> Result<ReadFrom, Failure> {
    match text {
        "leader" => Ok(ReadFrom::Leader),
        "replica" => Ok(ReadFrom::Replica),
        "stale" => Ok(ReadFrom::Stale),
        _ => Err(Failure::configuration(format!(
            "read-from={text}: expected leader, replica or stale"
        ))),
    }
}

/// Parses comma-separated endpoints.
pub fn endpoints(text: &str) -> Result<Vec<String>, Failure> {
    let endpoints: Vec<String> = text
        .split(',')
        .map(|endpoint| endpoint.trim().to_owned())
        .filter(|endpoint| !endpoint.is_empty())
        .collect();
    if endpoints.is_empty() {
        Err(Failure::configuration(
            "no endpoint was given: expected placement driver addresses, such as 127.0.0.1:2379".into(),
        ))
    } else {
        Ok(endpoints)
    }
}

/// A name without a value means `name=true`.
fn pairs(text: &str) -> Result<Vec<(&str, &str)>, Failure> {
    let entries = text.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    let pairs: Vec<(&str, &str)> = entries
        .map(|entry| entry.split_once('=').unwrap_or((entry, "true")))
        .map(|(name, value)| (name.trim(), value.trim()))
        .collect();
    let mut names: Vec<_> = pairs.iter().map(|(name, _)| name).collect();
    names.sort();
    match names.windows(2).find(|two| two[0] == two[1]) {
        Some(twice) => Err(Failure::configuration(format!("option `{}` is given twice", hide(twice[0])))),
        None => Ok(pairs),
    }
}

fn parse<T: FromStr>(name: &str, value: &str, expected: &str) -> Result<T, Failure> {
    value
        .parse()
        .map_err(|_| Failure::configuration(format!("{name}={}: expected {expected}", hide(value))))
}

fn flag(name: &str, value: &str) -> Result<bool, Failure> {
    parse(name, value, "true or false")
}

fn isolation_of(name: &str, value: &str) -> Result<Isolation, Failure> {
    Ok(if flag(name, value)? {
        Isolation::Serializable
    } else {
        Isolation::Snapshot
    })
}

fn time(name: &str, value: &str) -> Result<Duration, Failure> {
    parse::<TimeSpan>(name, value, "a duration such as 500ms or 5s").map(|span| span.0)
}

fn connections(name: &str, value: &str) -> Result<usize, Failure> {
    match parse(name, value, "a number from 1 to 64")? {
        count @ 1..=64 => Ok(count),
        _ => Err(Failure::configuration(format!(
            "{name}={value}: expected a number from 1 to 64"
        ))),
    }
}

fn unknown(name: &str, known: &str) -> Failure {
    Failure::configuration(format!("unknown option `{}`: expected one of {known}", hide(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_read() {
        let options = client("deadline=500ms, keyspace-id=7,batch-commands=false,connections=2").expect("good");
        assert_eq!(options.deadline, Duration::from_millis(500));
        assert_eq!(options.api, Api::V2(Keyspace::Id(7)));
        assert_eq!((options.batch_commands, options.connections), (false, 2));
        assert_eq!(client("").expect("good").api, Api::V1);
        let (options, _) = txn("pessimistic,lock-wait=50ms,one-phase=false").expect("good");
        assert!(options.pessimistic && !options.one_phase && options.async_commit);
        assert_eq!(options.lock_wait, LockWait::For(Duration::from_millis(50)));
        assert_eq!(txn("lock-wait=no").expect("good").0.lock_wait, LockWait::No);
    }

    #[test]
    fn no_error_quotes_a_profile() {
        let text = "endpoints = a:1,b:1\n-----BEGIN PRIVATE KEY-----\nsecret\n-----END PRIVATE KEY-----";
        for (address, options) in [
            (text, String::new()),
            ("a:1", format!("key={text}")),
            ("a:1", format!("ca={text},key={text}")),
        ] {
            let message = connection(address, &options).expect_err("is invalid").message;
            assert!(!message.contains("secret"), "{message}");
        }
    }

    #[test]
    fn deadline_of_a_run_covers_all_attempts() {
        let (options, _) = run("pessimistic,deadline=2s,lock-after=1").expect("valid");
        assert_eq!((options.deadline, options.txn.deadline), (Duration::from_secs(2), None));
        assert_eq!((options.txn.pessimistic, options.lock_after), (true, 1));
        assert_eq!(run("lock-after=never").expect("valid").0.lock_after, u32::MAX);
        assert!(run("attempts=3").expect_err("unknown").message.contains("lock-after"));
        assert!(txn("lock-after=1").is_err());
    }

    #[test]
    fn certificates_are_files_or_text() {
        let text = "-----BEGIN CERTIFICATE-----\nMIIB+/==\n-----END CERTIFICATE-----";
        let tls = client(&format!("ca={text},cert=a/b.pem,key=a/b.key"))
            .expect("good")
            .tls
            .expect("asked for");
        assert_eq!(tls.authority, ::client::Pem::Text(text.as_bytes().into()));
        assert_eq!(
            tls.identity.expect("both are there").key,
            ::client::Pem::File("a/b.key".into())
        );
        assert_eq!(client("deadline=1s").expect("good").tls, None);
        for (text, missing) in [("ca=c,cert=a", "must be set together"), ("cert=a,key=b", "require ca")] {
            let message = client(text).expect_err(text).message;
            assert!(message.contains(missing), "{message}");
        }
    }

    #[test]
    fn errors_name_the_option_and_the_expected_value() {
        let message = |text| client(text).expect_err(text).message;
        assert!(message("speed=high").contains("unknown option `speed`"));
        assert!(message("deadline=soon").contains("500ms"));
        assert!(message("connections=0").contains("1 to 64"));
        assert!(message("deadline=1s,deadline=2s").contains("twice"));
        assert!(read_from("afar").expect_err("bad").message.contains("replica"));
        assert!(txn("pessimistic=maybe").expect_err("bad").message.contains("true or false"));
        assert!(endpoints(" , ").is_err());
        assert_eq!(endpoints("a:1, b:2").expect("good"), ["a:1", "b:2"]);
    }
}
