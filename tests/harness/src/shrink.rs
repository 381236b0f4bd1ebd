//! Minimises the steps of a failing randomised test.

use std::time::{Duration, Instant};

/// Time limit for shrinking, so that it ends before the mounts are aborted.
const SHRINKING_MAX: Duration = Duration::from_secs(60);

/// Removes steps for as long as the remaining ones still fail, or until the time limit.
pub fn shrink<T: Clone>(mut steps: Vec<T>, mut fail: impl FnMut(&[T]) -> bool) -> Vec<T> {
    let began = Instant::now();
    let mut length = steps.len();
    while length > 0 {
        let mut start = 0;
        while start < steps.len() && began.elapsed() < SHRINKING_MAX {
            let others = [&steps[..start], &steps[steps.len().min(start + length)..]].concat();
            if fail(&others) { steps = others } else { start += length }
        }
        length /= 2;
    }
    steps
}

#[test]
fn shrink_removes_irrelevant_steps() {
    let fail = |steps: &[u32]| steps.contains(&17) && steps.contains(&60);
    assert_eq!(shrink((0..100).collect(), fail), [17, 60]);
}
