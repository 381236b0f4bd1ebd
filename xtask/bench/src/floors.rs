//! What must not get worse: one line per figure that has a bound.
//!
//! A build that is measured alone is held to the bounds on its figures. One that takes turns with f7b2a9d is held to those on the ratios.

/// A bound on a figure.
#[derive(Debug, Clone, Copy)]
pub enum Bound {
    AtLeast(f64),
    Below(f64),
}

impl Bound {
    pub fn holds(self, value: f64) -> bool {
        match self {
            Bound::AtLeast(floor) => value >= floor,
            Bound::Below(limit) => value < limit,
        }
    }

    pub fn shown(self) -> String {
        match self {
            Bound::AtLeast(floor) => format!("≥ {floor}"),
            Bound::Below(limit) => format!("< {limit}"),
        }
    }
}

/// What the machine itself does at half its speed is enough, where that is less: (suite, row, the machine's row).
const HALF_OF: &[(&str, &str, &str)] =
    &[("data", "put_1gib", "raw_write_fsync"), ("data", "get_1gib", "raw_loopback")];

/// The row of the machine's own limit that a row's floor gives way to.
pub fn limit_of(suite: &str, row: &str) -> Option<&'static str> {
    HALF_OF.iter().find(|(of, name, _)| *of == suite && *name == row).map(|(_, _, limit)| *limit)
}

struct Floor {
    suite: &'static str,
    row: &'static str,
    clients: u32,
    bound: Bound,
}

const fn at_least(suite: &'static str, row: &'static str, clients: u32, floor: f64) -> Floor {
    Floor { suite, row, clients, bound: Bound::AtLeast(floor) }
}

const fn below(suite: &'static str, row: &'static str, clients: u32, limit: f64) -> Floor {
    Floor { suite, row, clients, bound: Bound::Below(limit) }
}

const FLOORS: &[Floor] = &[
    below("start", "up_new", 0, 1.5),
    below("start", "up_existing", 0, 1.0),
    below("start", "idle_cpu_percent", 0, 2.0),
    below("start", "idle_rss_mib", 0, 250.0),
    below("start", "up_after_kill_million_ratio", 0, 1.5),
    below("start", "rebuild_million_rss_mib", 0, 600.0),
    at_least("meta", "create_empty", 1, 1_000.0),
    at_least("meta", "create_empty", 16, 5_000.0),
    at_least("meta", "mkdir", 1, 1_000.0),
    at_least("meta", "mkdir", 16, 5_000.0),
    below("meta", "mkdir_fsyncs", 1, 1.1),
    at_least("meta", "stat_by_id", 16, 12_000.0),
    at_least("meta", "list_10000", 1, 200_000.0),
    at_least("crossdir", "mkdir_spread", 64, 4_000.0),
    at_least("crossdir", "mkdir_shared_spread", 64, 2_500.0),
    at_least("crossdir", "rmdir_spread", 64, 3_000.0),
    at_least("crossdir", "move_file_spread", 64, 3_000.0),
    at_least("crossdir", "move_directory_spread", 64, 800.0),
    at_least("data", "put_1gib", 1, 400.0),
    at_least("data", "get_1gib", 1, 700.0),
    at_least("data", "degraded_ratio", 1, 0.6),
    at_least("data", "degraded_ratio_10_4", 1, 0.6),
    at_least("data", "put_1k", 1, 3_000.0),
    at_least("data", "get_1k", 1, 8_000.0),
    below("data", "eggsctl_put_1gib_cpu_ratio", 1, 1.2),
    below("data", "eggsctl_get_1gib_cpu_ratio", 1, 1.2),
    below("data", "read_4k_slow_hedged_p99", 1, 15.0),
    at_least("data", "repair", 1, 150.0),
    below("replicated", "create_fsyncs", 64, 0.2),
    below("replicated", "idle_cpu_percent", 0, 3.0),
    at_least("time", "list_at_ratio", 1, 0.5),
    at_least("time", "stat_at_ratio", 1, 0.5),
    at_least("time", "list_above_million_ratio", 1, 0.33),
    at_least("time", "list_at_million_ratio", 1, 0.33),
    below("time", "undelete_20000", 1, 2.0),
    below("time", "snapshot_20000", 1, 10.0),
    at_least("time", "collect_inline", 1, 5_000.0),
    at_least("time", "collect_blocks", 1, 1_500.0),
    at_least("time", "collect_inline_full_speed", 1, 5_000.0),
    at_least("time", "collect_blocks_full_speed", 1, 1_500.0),
    below("time", "create_collecting_p99_ratio", 1, 1.5),
    at_least("mount", "write_1gib_ratio", 1, 0.75),
    at_least("mount", "read_1gib_ratio", 1, 0.45),
];

/// Rows of suite `mount`, with any number of threads, in which the mount must not be behind the best filesystem beside it.
const AHEAD: [&str; 11] = [
    "create_ratio",
    "create_shared_ratio",
    "stat_ratio",
    "rename_ratio",
    "rename_across_ratio",
    "mkdir_ratio",
    "unlink_ratio",
    "write_1kib_ratio",
    "read_1kib_ratio",
    "untar_5000_ratio",
    "find_5000_ratio",
];

/// What the names of the rows of f7b2a9d end with: the first build must be called so for these bounds.
pub const OLD: &str = "_old";

/// How much faster than f7b2a9d some operations must be.
const FASTER: &[Floor] = &[
    at_least("meta", "mkdir", 1, 2.5),
    at_least("meta", "mkdir", 16, 2.0),
    at_least("meta", "rename_across", 1, 2.5),
    at_least("meta", "rename_across", 16, 2.0),
];

/// Nothing else may be slower than f7b2a9d by more than this.
const RATE_KEPT: Bound = Bound::AtLeast(0.95);
const TIME_KEPT: Bound = Bound::Below(1.05);

/// Suites with several hosts: new versions encrypt what they send each other.
const OF_SEVERAL_HOSTS: [&str; 2] = ["replicated", "hosts"];

/// CPU seconds for one unit of work.
const CPU_FLOORS: &[Floor] = &[below("data", "put_1gib", 1, 4.0), below("data", "get_1gib", 1, 3.0)];

fn find(floors: &[Floor], suite: &str, row: &str, clients: u32) -> Option<Bound> {
    let found = floors.iter().find(|f| f.suite == suite && f.row == row && f.clients == clients);
    found.map(|floor| floor.bound)
}

/// The bound on a row's median.
pub fn of(suite: &str, row: &str, clients: u32) -> Option<Bound> {
    let ahead = (suite == "mount" && AHEAD.contains(&row)).then_some(Bound::AtLeast(1.0));
    find(FLOORS, suite, row, clients).or(ahead)
}

/// The bound on the ratio of a row to that of f7b2a9d.
pub fn beside_old(suite: &str, row: &str, clients: u32, unit: &str) -> Option<Bound> {
    let kept = match unit {
        _ if OF_SEVERAL_HOSTS.contains(&suite) => None,
        "s" | "ms" => Some(TIME_KEPT),
        unit if unit.ends_with("/s") => Some(RATE_KEPT),
        _ => None,
    };
    find(FASTER, suite, row, clients).or(kept)
}

/// The bound on a row's CPU per unit.
pub fn of_cpu(suite: &str, row: &str, clients: u32) -> Option<Bound> {
    find(CPU_FLOORS, suite, row, clients)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_slower_than_before() {
        let holds = |suite, row, unit, ratio| beside_old(suite, row, 1, unit).map(|bound| bound.holds(ratio));
        assert_eq!(holds("meta", "mkdir", "ops/s", 2.4), Some(false));
        assert_eq!(holds("meta", "create_empty", "ops/s", 0.96), Some(true));
        assert_eq!(holds("meta", "create_empty", "ops/s", 0.94), Some(false));
        assert_eq!(holds("start", "up_new", "s", 1.1), Some(false));
        assert_eq!(holds("start", "idle_rss_mib", "MiB", 1.1), None);
        assert_eq!(holds("hosts", "create_0ms", "ops/s", 0.5), None);
    }
}
