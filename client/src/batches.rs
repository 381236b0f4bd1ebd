//! Splits work into batched requests, and restores the order of the results.

/// Size limits for one request.
pub(crate) struct BatchLimits {
    pub bytes_max: usize,
    pub items_max: usize,
}

pub(crate) fn split_into_batches<I>(
    items: Vec<I>,
    cut: &BatchLimits,
    bytes_of: impl Fn(&I) -> usize,
) -> Vec<Vec<I>> {
    let mut requests: Vec<Vec<I>> = Vec::new();
    let mut bytes = 0_usize;
    for item in items {
        let size = bytes_of(&item);
        match requests.last_mut() {
            Some(last) if last.len() < cut.items_max && bytes.saturating_add(size) <= cut.bytes_max => {
                bytes = bytes.saturating_add(size);
                last.push(item);
            }
            _ => {
                bytes = size;
                requests.push(vec![item]);
            }
        }
    }
    requests
}

/// Sorts the results by their indexes, and drops the indexes.
pub(crate) fn in_order<T>(mut answers: Vec<(usize, T)>) -> Vec<T> {
    answers.sort_unstable_by_key(|(n, _)| *n);
    answers.into_iter().map(|(_, answer)| answer).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_limited_by_bytes_and_item_count() {
        let cut = BatchLimits { bytes_max: 10, items_max: 3 };
        let sizes = |sizes: &[usize]| {
            split_into_batches(sizes.to_vec(), &cut, |&size| size).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(&[4, 4, 4, 1, 1, 1, 1]), [2, 3, 2]);
        assert_eq!(sizes(&[11, 11]), [1, 1], "what is too long alone goes alone");
        assert!(sizes(&[]).is_empty());
    }
}
