//! The settings of `eggs-janitor`; `eggsctl up` takes the same ones.

use std::time::Duration;

use clap::{Args, Parser};
use eggs_daemon::args::{ClusterArgs, CommonArgs, HostArgs};
use eggs_janitor_core::lost::Limits;
use eggs_janitor_core::scrub::PERIOD_MIN;

/// Repairs, checks, balances and cleans up an EggsFS cluster
///
/// Run one on every host, all with the same settings. They share the work, and if a janitor goes down, the
/// others take over.
#[derive(Debug, Clone, Parser)]
#[command(name = "eggs-janitor", version)]
#[command(mut_arg("listen", |arg| arg.required(false).default_value("127.0.0.1:5005")))]
pub struct JanitorArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    pub host: HostArgs,
    #[command(flatten)]
    pub settings: Settings,
}

/// Settings for how fast and how often the janitor works, and what it does automatically.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct Settings {
    /// Maximum write rate for repair and balancing of all janitors together, in MB (10⁶ bytes) per second; 0:
    /// no limit
    #[arg(long, value_name = "MB", default_value_t = 0)]
    pub repair_rate: u64,

    /// Percentage of the time that each repair may keep its disks busy; the rest is left for other work
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub disk_share: u32,

    /// Number of spans that each janitor repairs concurrently
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub repairs_in_flight: u32,

    /// Memory for blocks in flight, in MiB; at least one block of the largest size
    #[arg(long, value_name = "MIB", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub repair_memory: u32,

    /// Every block is checked at least once in this period, such as 30days or 12h; 0s turns checks off
    #[arg(long, value_name = "TIME", default_value = "30days", value_parser = period)]
    pub scrub_period: Duration,

    /// Maximum scrub rate of all janitors together, in MB per second; 0: as fast as the period requires
    #[arg(long, value_name = "MB", default_value_t = 0)]
    pub scrub_rate: u64,

    /// A disk that is down for this long is written off: its blocks are rebuilt on other disks. With 0s,
    /// blocks are rebuilt only after `eggsctl disk remove`
    #[arg(long, value_name = "TIME", default_value = "15min", value_parser = duration)]
    pub lost_after: Duration,

    /// Maximum number of disks that the janitor writes off at the same time. If more are down, an operator
    /// must decide. One host that is down with all of its disks counts as one disk, as long as most disks of
    /// the cluster are up
    #[arg(long, value_name = "N", default_value_t = Limits::default().disks)]
    pub lost_max: u32,

    /// Maximum percentage of all disks, and of all hosts, that the janitor writes off at the same time.
    /// Applies if it allows more than --lost-max
    #[arg(long, value_name = "PERCENT", default_value_t = Limits::default().share_percent, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub lost_share: u32,

    /// How often blocks that no file needs are erased
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub garbage_interval: Duration,

    /// How often to look for deleted files and old versions that no policy and no snapshot keeps any more.
    /// Where nothing is due, the janitor looks less often. It doubles its effort for each interval by which
    /// it is late
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    pub collect_interval: Duration,

    /// The longest pause before the janitor tries again to spread spans that it could not move. Others are
    /// spread as soon as the disks allow it; 0s: spread nothing
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    pub spread_interval: Duration,

    /// Do not balance how full disks are
    #[arg(long)]
    pub no_rebalance: bool,

    /// The pause between scans for changes in trees with the policies cloud, local and expire. It is longer
    /// after a long scan that found nothing to do
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = duration)]
    pub tier_interval: Duration,

    /// Maximum data that tiering policies and backups send to buckets in a day (UTC), in GB; 0: no limit
    #[arg(long, value_name = "GB", default_value_t = 0)]
    pub cloud_daily_gb: u64,

    /// Maximum number of requests that tiering policies and backups send to buckets in a day (UTC); 0: no
    /// limit
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub cloud_daily_requests: u64,

    /// The pause between two rounds of an export
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = duration)]
    pub export_interval: Duration,

    #[command(flatten)]
    pub cloud: eggs_cloud::Settings,
}

/// Parses the settings alone. An empty command line gives the defaults.
#[derive(Parser)]
struct SettingsParser {
    #[command(flatten)]
    settings: Settings,
}

impl Default for Settings {
    fn default() -> Settings {
        SettingsParser::parse_from(["janitor"]).settings
    }
}

impl Settings {
    pub(crate) fn limits(&self) -> Limits {
        let after = Some(self.lost_after).filter(|after| !after.is_zero());
        Limits { after, disks: self.lost_max, share_percent: self.lost_share, ..Limits::default() }
    }

    /// Returns the settings as command-line flags, for starting this program again with the same settings.
    pub fn to_flags(&self) -> Vec<String> {
        let time = |time: Duration| humantime::format_duration(time).to_string().replace(' ', "");
        let mut flags = Vec::new();
        let mut flag = |name: &str, value: String| flags.extend([format!("--{name}"), value]);
        flag("repair-rate", self.repair_rate.to_string());
        flag("disk-share", self.disk_share.to_string());
        flag("repairs-in-flight", self.repairs_in_flight.to_string());
        flag("repair-memory", self.repair_memory.to_string());
        flag("scrub-period", time(self.scrub_period));
        flag("scrub-rate", self.scrub_rate.to_string());
        flag("lost-after", time(self.lost_after));
        flag("lost-max", self.lost_max.to_string());
        flag("lost-share", self.lost_share.to_string());
        flag("garbage-interval", time(self.garbage_interval));
        flag("collect-interval", time(self.collect_interval));
        flag("spread-interval", time(self.spread_interval));
        flag("tier-interval", time(self.tier_interval));
        flag("cloud-daily-gb", self.cloud_daily_gb.to_string());
        flag("cloud-daily-requests", self.cloud_daily_requests.to_string());
        flag("export-interval", time(self.export_interval));
        flags.extend(self.cloud.to_flags());
        if self.no_rebalance {
            flags.push("--no-rebalance".to_owned());
        }
        flags
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    eggs_trees::times::parse_duration(text)
        .map_err(|error| format!("{error}; use a duration such as 15min or 2h 30min"))
}

fn period(text: &str) -> Result<Duration, String> {
    let period = duration(text)?;
    if !period.is_zero() && period < PERIOD_MIN {
        return Err(format!("the minimum is {} s", PERIOD_MIN.as_secs()));
    }
    Ok(period)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn argument_definitions_are_valid() {
        JanitorArgs::command().debug_assert();
        assert_eq!(Settings::default().limits(), Limits::default());
    }

    #[test]
    fn settings_round_trip_through_flags() {
        let times = ["x", "--scrub-period", "1h 30min", "--lost-after", "0s", "--spread-interval", "0s"];
        let typed = times.iter().chain(&["--no-rebalance", "--repair-rate", "7"]);
        let settings = SettingsParser::parse_from(typed).settings;
        assert_eq!((settings.limits().after, settings.spread_interval), (None, Duration::ZERO));
        let flags = std::iter::once("x".to_owned()).chain(settings.to_flags());
        assert_eq!(SettingsParser::parse_from(flags).settings, settings);
    }

    #[test]
    fn invalid_values_are_rejected() {
        for wrong in [
            ["--scrub-period", "1s"],
            ["--lost-after", "soon"],
            ["--disk-share", "0"],
            ["--repair-memory", "0"],
        ] {
            assert!(SettingsParser::try_parse_from(["x"].iter().chain(&wrong)).is_err(), "{wrong:?}");
        }
    }
}
