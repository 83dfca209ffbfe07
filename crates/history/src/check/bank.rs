//! Checks the bank workload: every read of all accounts finds the same total, and no balance is negative.

use super::{Violation, is_ok, number, txns};
use crate::Operation;

/// The initial balance, which an absent account has.
pub const BALANCE: i64 = 10;

/// Parses the balance of an account from its value.
pub fn balance(value: Option<&str>) -> Option<i64> {
    value.map_or(Some(BALANCE), number)
}

/// The second letter of an account's key.
pub const KIND: u8 = b'm';

/// Checks every read of accounts. `accounts` is the number of accounts.
pub fn check(operations: &[Operation], accounts: usize) -> Result<(), Violation> {
    for (_, txn) in txns(operations, KIND).filter(|(operation, _)| is_ok(operation)) {
        let mut total = 0;
        for read in &txn.reads {
            match balance(read.value.as_deref()) {
                Some(balance) if balance >= 0 => total += balance,
                _ => {
                    return Err(Violation::Balance {
                        key: read.key.clone(),
                        value: read.value.clone().unwrap_or_default(),
                    });
                }
            }
        }
        let expected = BALANCE * accounts as i64;
        if txn.reads.len() == accounts && total != expected {
            let ts = txn.start_ts;
            return Err(Violation::Total { ts, total, expected });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{concurrent, txn};
    use super::*;

    #[test]
    fn wrong_totals_and_negative_balances_are_caught() {
        let check_balances =
            |first: &str, second: &str| check(&concurrent(vec![txn(&[("am0", first, 1), ("bm0", second, 1)], &[], 1, 0)]), 2);
        assert_eq!(check_balances("", ""), Ok(()));
        assert_eq!(check_balances("7 #1", "13 #1"), Ok(()));
        assert!(matches!(check_balances("7 #1", ""), Err(Violation::Total { total: 17, .. })));
        assert!(matches!(check_balances("-1 #1", "21 #1"), Err(Violation::Balance { .. })));
        let part = txn(&[("am0", "7 #1", 1)], &[], 1, 0);
        assert_eq!(
            check(&concurrent(vec![part]), 2),
            Ok(()),
            "a subset of the accounts can have any total"
        );
    }
}
