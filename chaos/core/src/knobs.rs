//! The knobs of a client: what was typed ([`Settings`]), and what holds ([`Knobs`]).

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Fault, Glob};

/// No time is longer, so sums of times never overflow.
const TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// A set of rules, and the times that go with them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Preset {
    /// Delays and caches that nothing refreshes.
    #[default]
    Classic,
    /// What Linux's NFS client does.
    Nfs,
    /// An open does not refresh.
    NfsNocto,
    /// Locks hold only within a client.
    NfsNolock,
    /// A change may fail after it was made.
    NfsSoft,
    /// A plain mirror.
    None,
}

impl Preset {
    /// Each with its name.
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

/// How one client behaves.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Knobs {
    pub preset: Preset,
    pub seed: u64,
    /// Whether the seed draws each time from 0 to its knob. Otherwise each is exactly its knob.
    pub draws: bool,
    /// How long this client keeps attributes and contents of a file.
    #[serde(rename = "file_ttl_ms", with = "milliseconds")]
    pub file_ttl: Duration,
    /// How long it keeps attributes and names of a directory, also the missing names.
    #[serde(rename = "directory_ttl_ms", with = "milliseconds")]
    pub directory_ttl: Duration,
    /// How long others do not see what it writes.
    #[serde(rename = "write_delay_ms", with = "milliseconds")]
    pub write_delay: Duration,
    /// How long others do not see the names that it makes, moves and removes.
    #[serde(rename = "rename_delay_ms", with = "milliseconds")]
    pub rename_delay: Duration,
    /// How long each of its requests waits.
    #[serde(rename = "latency_ms", with = "milliseconds")]
    pub latency: Duration,
    /// The chance that a request fails with `EIO`.
    pub drop_prob: f64,
    /// If there are any, other paths are mirrored.
    pub only: Vec<Glob>,
    pub faults: Vec<Fault>,
}

impl Knobs {
    /// The knobs of a preset. Those of NFS are Linux's `acregmin`, `acdirmin` and
    /// `vm.dirty_expire_centisecs`.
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

    /// These knobs with what was typed. A preset resets all but the seed, and the other settings win over it.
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

/// Knobs as they were typed. What is missing stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    pub preset: Option<Preset>,
    pub seed: Option<u64>,
    /// For files and directories.
    pub meta_ttl: Option<Duration>,
    pub write_delay: Option<Duration>,
    pub rename_delay: Option<Duration>,
    pub latency: Option<Duration>,
    pub drop_prob: Option<f64>,
    pub only: Vec<Glob>,
    pub faults: Vec<Fault>,
}

/// Reads `800`, `800ms`, `1.5s` or `2min`.
///
/// # Errors
/// What is expected, for people.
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
    time.ok_or_else(|| "a time from 0 to 24h is expected, as in 800 (milliseconds), 800ms or 1.5s".to_owned())
}

fn from_ms(ms: f64) -> Option<Duration> {
    let range = 0.0..=TIME_MAX.as_secs_f64() * 1e3;
    range.contains(&ms).then(|| Duration::from_micros((ms * 1e3).round() as u64))
}

/// Reads `0.05` or `5%`.
///
/// # Errors
/// What is expected, for people.
pub fn parse_chance(text: &str) -> Result<f64, String> {
    let (number, whole) = text.strip_suffix('%').map_or((text, 1.0), |percent| (percent, 100.0));
    let chance = number.parse::<f64>().ok().map(|number| number / whole);
    let chance = chance.filter(|chance| (0.0..=1.0).contains(chance));
    chance.ok_or_else(|| "a chance from 0 to 1 is expected, as in 0.05 or 5%".to_owned())
}

/// Times in JSON.
pub(crate) mod milliseconds {
    use serde::de::Error as _;
    use serde::{Deserializer, Serializer};

    use super::{Deserialize as _, Duration, from_ms};

    pub fn serialize<S: Serializer>(time: &Duration, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_f64(time.as_micros() as f64 / 1e3)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
        from_ms(f64::deserialize(input)?).ok_or_else(|| D::Error::custom("a time is not from 0 to 24 hours"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_chances_are_read_or_refused() {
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
    fn settings_win_over_their_preset_which_resets_the_rest() {
        let second = Some(Duration::from_secs(1));
        let slow = Knobs::of(Preset::Classic, 7).with(&Settings { latency: second, ..Settings::default() });
        assert_eq!((Some(slow.latency), slow.write_delay.as_millis()), (second, 800));
        let nfs = slow.with(&Settings { preset: Some(Preset::Nfs), meta_ttl: second, ..Settings::default() });
        assert_eq!((nfs.seed, nfs.latency, Some(nfs.directory_ttl)), (7, Duration::ZERO, second));
    }
}
