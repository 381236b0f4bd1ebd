//! Finds a minimal set of causes for a failure by bisection (after Zeller and Hildebrandt's delta debugging,
//! 2002).

use std::collections::BTreeSet;

use crate::Cause;

/// Returns a subset of `causes` that still reproduces the failure, and from which no single cause can be
/// removed.
///
/// `fails` runs the program with only some causes enabled. If the program fails, `fails` returns the causes
/// that actually occurred.
///
/// # Errors
/// An error from `fails` ends the search and is returned.
pub fn shrink<E>(
    mut causes: BTreeSet<Cause>,
    mut fails: impl FnMut(&BTreeSet<Cause>) -> Result<Option<BTreeSet<Cause>>, E>,
) -> Result<BTreeSet<Cause>, E> {
    let mut size = causes.len();
    while size > 0 {
        let all: Vec<Cause> = causes.iter().copied().collect();
        for off in all.chunks(size) {
            let rest: BTreeSet<Cause> = causes.iter().copied().filter(|cause| !off.contains(cause)).collect();
            // Try the empty set of causes only once, at the start of the search.
            let is_new = rest.len() < causes.len() && (!rest.is_empty() || size == all.len());
            if is_new && let Some(needed) = fails(&rest)? {
                causes = needed;
            }
        }
        size = if size == 1 || causes.len() <= 1 { 0 } else { size.min(causes.len()).div_ceil(2) };
    }
    Ok(causes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_finds_exactly_the_needed_causes_in_few_runs() {
        for (needed, runs_max) in [(&[][..], 1), (&[0], 21), (&[999], 21), (&[3, 500, 501], 60)] {
            let needed: BTreeSet<Cause> = needed.iter().copied().map(Cause).collect();
            let mut runs = 0;
            let left = shrink((0..1000).map(Cause).collect(), |on| {
                runs += 1;
                Ok::<_, ()>(on.is_superset(&needed).then(|| on.clone()))
            });
            assert_eq!(left, Ok(needed));
            assert!(runs <= runs_max, "{runs}");
        }
    }
}
