//! Client configuration: the values that the user typed ([`Settings`]), and the values in effect ([`Knobs`]).

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Fault, Glob};

/// Upper limit for every duration, so that sums of durations never overflow.
const TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// A named set of consistency rules for a simulated client, with default delays and cache times.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Preset {
    /// Changes are delayed and cached, and no operation refreshes a cache before it expires.
    #[default]
    Classic,
    /// The behaviour of Linux's NFS client.
    Nfs,
    /// NFS without close-to-open consistency: opening a file does not refresh the cache.
    NfsNocto,
    /// NFS with locks that apply only within one client.
    NfsNolock,
    /// NFS with a soft mount: a change may report failure after taking effect.
    NfsSoft,
    /// No simulated delays or caching: the mount mirrors the backing directory exactly.
    None,
}

impl Preset {
    /// All presets, each with its name.
    pub const ALL: [(&str, Preset); 6] = [
        ("classic", Preset::Classic),
        ("nfs", Preset::Nfs),
        ("nfs-nocto", Preset::NfsNocto),
        ("nfs-nolock", Preset::NfsNolock),
        ("nfs-soft", Preset::NfsSoft),
        ("none", Preset::None),
    ];

    pub(crate) fn is_nfs(self) -> bool {
        !matches!(self, Preset::Classic | Preset::None)
    }
}

impl FromStr for Preset {
    type Err = String;

    fn from_str(text: &str) -> Result<Preset, String> {
        let found = Preset::ALL.into_iter().find(|(name, _)| *name == text).map(|(_, preset)| preset);
        found.ok_or_else(|| format!("the presets are {}", Preset::ALL.map(|(name, _)| name).join(", ")))
    }
}

impl fmt::Display for Preset {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(Preset::ALL.iter().find(|(_, preset)| preset == self).map_or("", |(name, _)| name))
    }
}

/// The fault-injection settings in effect for one simulated client: its delays, cache times and failures.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Knobs {
    pub preset: Preset,
    pub seed: u64,
    /// Whether each duration is drawn at random, based on the seed, between 0 and its configured value.
    /// Otherwise the configured value is used exactly.
    pub draws: bool,
    /// How long this client caches the attributes and contents of a file.
    #[serde(rename = "file_ttl_ms", with = "milliseconds")]
    pub file_ttl: Duration,
    /// How long this client caches the attributes and names of a directory, including negative lookups.
    #[serde(rename = "directory_ttl_ms", with = "milliseconds")]
    pub directory_ttl: Duration,
    /// How long this client's writes stay invisible to other clients.
    #[serde(rename = "write_delay_ms", with = "milliseconds")]
    pub write_delay: Duration,
    /// How long it takes until other clients can see that this client has created, moved or removed a name.
    #[serde(rename = "rename_delay_ms", with = "milliseconds")]
    pub rename_delay: Duration,
    /// The delay added to each request of this client.
    #[serde(rename = "latency_ms", with = "milliseconds")]
    pub latency: Duration,
    /// The chance that a request fails with `EIO`.
    pub drop_prob: f64,
    /// Paths to which delays, caching and failures apply. If the list is not empty, all other paths mirror
    /// the backing directory exactly.
    pub only: Vec<Glob>,
    pub faults: Vec<Fault>,
}

impl Knobs {
    /// Returns the default fault-injection settings of a preset. The NFS values are Linux's `acregmin`,
    /// `acdirmin` and `vm.dirty_expire_centisecs`.
    pub fn of(preset: Preset, seed: u64) -> Knobs {
        let times_ms = match preset {
            Preset::Classic => [1500, 1500, 800, 1200],
            Preset::None => [0; 4],
            _ => [3000, 30_000, 30_000, 0],
        };
        let [file_ttl, directory_ttl, write_delay, rename_delay] = times_ms.map(Duration::from_millis);
        Knobs {
            preset,
            seed,
            draws: false,
            file_ttl,
            directory_ttl,
            write_delay,
            rename_delay,
            latency: Duration::ZERO,
            drop_prob: 0.0,
            only: Vec::new(),
            faults: Vec::new(),
        }
    }

    /// Returns these fault-injection settings with the user's changes (`typed`) applied. A preset resets
    /// everything but the seed, and the user's other values override the preset.
    #[must_use]
    pub fn with(self, typed: &Settings) -> Knobs {
        let base = typed.preset.map_or(self.clone(), |preset| Knobs::of(preset, self.seed));
        Knobs {
            preset: base.preset,
            seed: typed.seed.unwrap_or(base.seed),
            draws: self.draws,
            file_ttl: typed.meta_ttl.unwrap_or(base.file_ttl),
            directory_ttl: typed.meta_ttl.unwrap_or(base.directory_ttl),
            write_delay: typed.write_delay.unwrap_or(base.write_delay),
            rename_delay: typed.rename_delay.unwrap_or(base.rename_delay),
            latency: typed.latency.unwrap_or(base.latency),
            drop_prob: typed.drop_prob.unwrap_or(base.drop_prob),
            only: if typed.only.is_empty() { base.only } else { typed.only.clone() },
            faults: if typed.faults.is_empty() { base.faults } else { typed.faults.clone() },
        }
    }
}

impl fmt::Display for Knobs {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |time: Duration| format!("{}ms", time.as_micros() as f64 / 1e3);
        write!(out, "preset {}, seed {}, meta-ttl {}", self.preset, self.seed, ms(self.file_ttl))?;
        if self.directory_ttl != self.file_ttl {
            write!(out, " (directories {})", ms(self.directory_ttl))?;
        }
        write!(out, ", write-delay {}, rename-delay {}", ms(self.write_delay), ms(self.rename_delay))?;
        write!(out, ", drop-prob {}", self.drop_prob)?;
        if !self.latency.is_zero() {
            write!(out, ", latency {}", ms(self.latency))?;
        }
        self.only.iter().try_for_each(|glob| write!(out, ", only {glob}"))?;
        self.faults.iter().try_for_each(|fault| write!(out, ", fail {fault}"))
    }
}

/// The fault-injection settings that the user specified. Omitted values stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    pub preset: Option<Preset>,
    pub seed: Option<u64>,
    /// The cache TTL for both files and directories.
    pub meta_ttl: Option<Duration>,
    pub write_delay: Option<Duration>,
    pub rename_delay: Option<Duration>,
    pub latency: Option<Duration>,
    pub drop_prob: Option<f64>,
    pub only: Vec<Glob>,
    pub faults: Vec<Fault>,
}

/// Parses `800`, `800ms`, `1.5s` or `2min`.
///
/// # Errors
/// Returns a human-readable description of the expected format.
pub fn parse_time(text: &str) -> Result<Duration, String> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit_ms = match &text[number.len()..] {
        "" | "ms" => Some(1.0),
        "s" => Some(1e3),
        "m" | "min" => Some(60e3),
        "h" => Some(3600e3),
        _ => None,
    };
    let time = unit_ms.zip(number.parse::<f64>().ok()).and_then(|(unit, number)| from_ms(number * unit));
    time.ok_or_else(|| {
        "a duration from 0 to 24h is expected, as in 800 (milliseconds), 800ms or 1.5s".to_owned()
    })
}

fn from_ms(ms: f64) -> Option<Duration> {
    let range = 0.0..=TIME_MAX.as_secs_f64() * 1e3;
    range.contains(&ms).then(|| Duration::from_micros((ms * 1e3).round() as u64))
}

/// Parses `0.05` or `5%`.
///
/// # Errors
/// Returns a human-readable description of the expected format.
pub fn parse_chance(text: &str) -> Result<f64, String> {
    let (number, whole) = text.strip_suffix('%').map_or((text, 1.0), |percent| (percent, 100.0));
    let chance = number.parse::<f64>().ok().map(|number| number / whole);
    let chance = chance.filter(|chance| (0.0..=1.0).contains(chance));
    chance.ok_or_else(|| "a probability from 0 to 1 is expected, as in 0.05 or 5%".to_owned())
}

/// Serializes durations as milliseconds in JSON.
pub(crate) mod milliseconds {
    use serde::de::Error as _;
    use serde::{Deserializer, Serializer};

    use super::{Deserialize as _, Duration, from_ms};

    pub fn serialize<S: Serializer>(time: &Duration, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_f64(time.as_micros() as f64 / 1e3)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
        from_ms(f64::deserialize(input)?)
            .ok_or_else(|| D::Error::custom("a duration must be between 0 and 24 hours"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_chances_are_parsed_or_refused() {
        for (text, us) in
            [("0", 0), ("800", 800_000), ("0.5ms", 500), ("1.5s", 1_500_000), ("2min", 120_000_000)]
        {
            assert_eq!(parse_time(text), Ok(Duration::from_micros(us)), "{text}");
        }
        for text in ["", "-1", "soon", "NaN", "inf", "1e99", "25h", "5 s", "5d", "5µs"] {
            assert!(parse_time(text).is_err(), "{text}");
        }
        assert_eq!(["0", "1", "0.25", "25%"].map(|text| parse_chance(text).unwrap()), [0.0, 1.0, 0.25, 0.25]);
        for text in ["", "1.5", "-0.1", "NaN", "101%", "%"] {
            assert!(parse_chance(text).is_err(), "{text}");
        }
    }

    #[test]
    fn preset_resets_knobs_and_explicit_settings_override_it() {
        let second = Some(Duration::from_secs(1));
        let slow = Knobs::of(Preset::Classic, 7).with(&Settings { latency: second, ..Settings::default() });
        assert_eq!((Some(slow.latency), slow.write_delay.as_millis()), (second, 800));
        let nfs = slow.with(&Settings { preset: Some(Preset::Nfs), meta_ttl: second, ..Settings::default() });
        assert_eq!((nfs.seed, nfs.latency, Some(nfs.directory_ttl)), (7, Duration::ZERO, second));
    }
}
