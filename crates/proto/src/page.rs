//! Limits a list in a message by its bytes. A count is not enough, because a region takes 50 bytes with short keys, and 18 KiB with
//! the longest.

/// A page ends with the item that reaches this size.
pub const BYTES: usize = 1 << 20;

/// Takes the next page from `items`. It is empty only if no item is left.
pub fn take<T>(items: &mut impl Iterator<Item = T>, bytes_of: impl Fn(&T) -> usize) -> Vec<T> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    while bytes < BYTES
        && let Some(item) = items.next()
    {
        bytes += bytes_of(&item);
        page.push(item);
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_lose_no_item_and_hold_one_of_any_size() {
        let mut sizes = [1, BYTES - 1, 3 * BYTES, 2].into_iter();
        let pages = [(); 4].map(|()| take(&mut sizes, |size| *size));
        assert_eq!(pages, [vec![1, BYTES - 1], vec![3 * BYTES], vec![2], vec![]]);
    }
}
