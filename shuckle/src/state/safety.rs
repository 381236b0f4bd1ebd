//! What the cluster can lose now, as JSON and as metrics.

use eggs_shuckle_core::safety;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct CanLose {
    /// "any 1 host or 2 disks".
    pub text: String,
    /// So many hosts, or else so many disks with blocks, may fail. Null if that is not known; `disks` also if no file has blocks.
    pub hosts: Option<u32>,
    pub disks: Option<u32>,
    /// Failure domains that expose files; the most files first.
    pub exposed: Vec<Exposed>,
}

#[derive(Debug, Serialize)]
pub struct Exposed {
    pub failure_domain: String,
    /// They would be lost with it.
    pub files: u64,
}

impl From<safety::Safety> for CanLose {
    fn from(safety: safety::Safety) -> CanLose {
        let (text, spare) = (safety.to_string(), safety.spare.ok());
        let exposed =
            safety.needed.into_iter().map(|(failure_domain, files)| Exposed { failure_domain, files });
        CanLose {
            text,
            hosts: spare.map(|spare| spare.hosts),
            disks: spare.and_then(|spare| spare.disks),
            exposed: exposed.collect(),
        }
    }
}

/// Writes the answer to the metrics of the process. What is not known is NaN.
pub(super) fn record(safety: &safety::Safety) {
    let spare = safety.spare.ok();
    for (what, spare) in
        [("hosts", spare.map(|spare| spare.hosts)), ("disks", spare.and_then(|spare| spare.disks))]
    {
        metrics::gauge!("eggs_shuckle_can_lose", "what" => what).set(spare.map_or(f64::NAN, f64::from));
    }
    let Some(safety::Spans { all, crowded, exposed, .. }) = safety.spans else { return };
    let well = all.saturating_sub(crowded).saturating_sub(exposed);
    for (spread, spans) in [("well", well), ("crowded", crowded), ("exposed", exposed)] {
        metrics::gauge!("eggs_shuckle_spans", "spread" => spread).set(spans as f64);
    }
}
