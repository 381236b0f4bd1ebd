//! Upper bounds on what a build counts: fsyncs, memory and what a bucket sends.
//!
//! Times, rates and CPU have no bounds, and neither have their ratios. They depend on the machine, so healthy code would miss a bound
//! on a slow or busy one.

/// Suite, row, clients, and the bound.
const BOUNDS: &[(&str, &str, u32, f64)] = &[
    ("start", "idle_rss_mib", 0, 250.0),
    ("start", "rebuild_million_rss_mib", 0, 600.0),
    ("meta", "mkdir_fsyncs", 1, 1.1),
    ("replicated", "create_fsyncs", 64, 0.2),
    ("tiers", "four_hosts_sent", 4, 1.2),
];

/// What the median of a row must stay below, if the row has a bound.
pub fn of(suite: &str, row: &str, clients: u32) -> Option<f64> {
    BOUNDS.iter().find(|bound| (bound.0, bound.1, bound.2) == (suite, row, clients)).map(|bound| bound.3)
}
