//! Spreads a short task over temporary threads.

use std::thread::{Builder, scope};

use parking_lot::Mutex;

use crate::Result;

/// Applies `work` to each item on up to `threads` threads, of which the caller's is one. Keeps the order of the items.
pub fn map<T: Sync, R: Send>(name: &str, threads: usize, items: &[T], work: impl Fn(&T) -> Result<R> + Sync) -> Result<Vec<R>> {
    let (queue, done) = (Mutex::new(items.iter().enumerate()), Mutex::new(Vec::new()));
    let next = || queue.lock().next();
    let run = || {
        while let Some((index, item)) = next() {
            let outcome = work(item);
            if outcome.is_err() {
                queue.lock().nth(items.len());
            }
            done.lock().push((index, outcome));
        }
    };
    scope(|scope| {
        for _ in 1..threads.min(items.len()) {
            // If the system refuses a thread, the others do its share.
            drop(Builder::new().name(name.to_owned()).spawn_scoped(scope, run));
        }
        run();
    });
    let mut done = done.into_inner();
    done.sort_by_key(|(index, _)| *index);
    done.into_iter().map(|(_, outcome)| outcome).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[test]
    fn results_keep_their_order_and_an_error_ends_the_work() {
        let items: Vec<u32> = (0..1_000).collect();
        assert_eq!(map("test", 8, &items, |item| Ok(*item)).unwrap(), items);
        let seen = Mutex::new(0);
        let fail = |item: &u32| {
            *seen.lock() += 1;
            if *item == 9 { Err(Error::Poisoned) } else { Ok(()) }
        };
        assert!(matches!(map("test", 1, &items, fail), Err(Error::Poisoned)));
        assert_eq!(*seen.lock(), 10);
    }
}
