//! Interprets requests and checks them against existing volumes. This module does not contact the cluster.

use std::collections::HashMap;
use std::time::Duration;

use eggs_trees::{sizes, times};
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::error::{CallError, Result};
use crate::pb;
use crate::pb::volume_content_source::{self, SnapshotSource, VolumeSource};
use crate::volume::VolumeAccess;

/// Prefix of the parameters meant for the sidecars, which may also add their own.
const KUBERNETES_PREFIX: &str = "csi.storage.k8s.io/";
/// Default mode. Like an `emptyDir`, a volume is writable by pods running as any user.
const DEFAULT_MODE: u32 = 0o777;
const MODE_MAX: u32 = 0o7777;
/// Maximum entries per page. This keeps a reply far below the 4 MiB that gRPC clients accept.
const PAGE_ENTRIES_MAX: usize = 1024;

/// The parameters of a StorageClass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Parameters {
    /// The mode of the volume's top directory. `uid` and `gid` also apply to that directory. A clone takes
    /// all three from its source instead.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The quota on the number of files.
    pub files: Option<u64>,
    /// The history limit. `None` means the same as the volume's size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<HistoryLimit>,
    /// The `keep` policy, which sets how long history is retained. `None` means that it is inherited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<Duration>,
}

/// The limit on the deleted files and old versions of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum HistoryLimit {
    Bytes(u64),
    Unlimited,
}

impl Parameters {
    pub fn parse(given: &HashMap<String, String>) -> Result<Parameters> {
        let mut parameters =
            Parameters { mode: DEFAULT_MODE, uid: 0, gid: 0, files: None, history: None, keep: None };
        for (key, value) in own(given) {
            let wrong =
                |what: &str| CallError::invalid(format!("the parameter {key} is {value:?}, not {what}"));
            let id = || value.parse().ok().filter(|id| *id != u32::MAX).ok_or_else(|| wrong("a numeric id"));
            match key.as_str() {
                "mode" => {
                    let mode = u32::from_str_radix(value, 8).ok().filter(|mode| *mode <= MODE_MAX);
                    parameters.mode = mode.ok_or_else(|| wrong("an octal mode such as 0770"))?;
                }
                "uid" => parameters.uid = id()?,
                "gid" => parameters.gid = id()?,
                "files" => {
                    let files = value.parse().ok().filter(|files| *files > 0);
                    parameters.files = Some(files.ok_or_else(|| wrong("a number above 0"))?);
                }
                "history" if value == "unlimited" => parameters.history = Some(HistoryLimit::Unlimited),
                "history" => {
                    // Kubernetes writes sizes like `10Gi`.
                    let bytes = sizes::typed(value.strip_suffix('i').unwrap_or(value));
                    parameters.history = Some(HistoryLimit::Bytes(
                        bytes.map_err(|_| wrong("a size such as 10Gi, or unlimited"))?,
                    ));
                }
                "keep" if value == "0" => parameters.keep = Some(Duration::ZERO),
                "keep" => {
                    parameters.keep =
                        Some(times::parse_duration(value).map_err(|_| wrong("a duration such as 7d"))?);
                }
                _ => {
                    let why = format!(
                        "unknown parameter {key:?}: a volume accepts mode, uid, gid, files, history and keep"
                    );
                    return Err(CallError::invalid(why));
                }
            }
        }
        Ok(parameters)
    }
}

/// The parameters that are meant for the driver.
pub(super) fn own(given: &HashMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    given.iter().filter(|(key, _)| !key.starts_with(KUBERNETES_PREFIX))
}

/// The snapshot or volume that a new volume is filled from, by ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Content {
    Snapshot(String),
    Volume(String),
}

impl Content {
    fn parse(source: &pb::VolumeContentSource) -> Result<Content> {
        match &source.r#type {
            Some(volume_content_source::Type::Snapshot(source)) if !source.snapshot_id.is_empty() => {
                Ok(Content::Snapshot(source.snapshot_id.clone()))
            }
            Some(volume_content_source::Type::Volume(source)) if !source.volume_id.is_empty() => {
                Ok(Content::Volume(source.volume_id.clone()))
            }
            _ => Err(CallError::invalid("the content source specifies neither a snapshot nor a volume")),
        }
    }

    pub fn to_wire(&self) -> pb::VolumeContentSource {
        let source = match self.clone() {
            Content::Snapshot(snapshot_id) => {
                volume_content_source::Type::Snapshot(SnapshotSource { snapshot_id })
            }
            Content::Volume(volume_id) => volume_content_source::Type::Volume(VolumeSource { volume_id }),
        };
        pb::VolumeContentSource { r#type: Some(source) }
    }
}

/// The immutable parts of a volume request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VolumeClaim {
    pub parameters: Parameters,
    pub content: Option<Content>,
    /// Whether the source is a snapshot and none of the requested access modes allows writing. The volume's
    /// user is then only a reader.
    pub is_read_only: bool,
}

impl VolumeClaim {
    pub fn parse(request: &pb::CreateVolumeRequest) -> Result<VolumeClaim> {
        let only_reads = only_reads(&request.volume_capabilities)?;
        if !request.mutable_parameters.is_empty() {
            return Err(CallError::invalid(
                "mutable parameters are not supported: omit volumeAttributesClassName",
            ));
        }
        let content = request.volume_content_source.as_ref().map(Content::parse).transpose()?;
        let is_read_only = only_reads && matches!(content, Some(Content::Snapshot(_)));
        Ok(VolumeClaim { parameters: Parameters::parse(&request.parameters)?, content, is_read_only })
    }

    /// Checks that a volume created for this claim, with a current size of `bytes`, satisfies a repeated
    /// request.
    pub fn check_same(&self, bytes: u64, again: &VolumeClaim, range: SizeRange) -> Result {
        let differs = if self.content != again.content {
            "another source".to_owned()
        } else if self.parameters != again.parameters {
            "other parameters".to_owned()
        } else if self.is_read_only != again.is_read_only {
            "other access modes".to_owned()
        } else if !range.has(bytes) {
            format!("a size of {bytes} bytes")
        } else {
            return Ok(());
        };
        Err(CallError::new(
            Code::AlreadyExists,
            format!("a volume with this name already exists, with {differs}"),
        ))
    }
}

/// Validates the requested volume capabilities. Returns whether all of them are read-only.
pub(super) fn only_reads(capabilities: &[pb::VolumeCapability]) -> Result<bool> {
    if capabilities.is_empty() {
        return Err(CallError::invalid("the request has no volume capabilities"));
    }
    let mut only_reads = true;
    for capability in capabilities {
        only_reads &= VolumeAccess::of(capability)?.is_read_only;
    }
    Ok(only_reads)
}

/// The sizes that a request accepts. As in CSI, 0 stands for a bound that is not given, and for the size of a
/// volume without a quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SizeRange {
    required: u64,
    limit: u64,
}

impl SizeRange {
    pub fn parse(range: Option<&pb::CapacityRange>) -> Result<SizeRange> {
        let Some(range) = range else { return Ok(SizeRange::default()) };
        let bytes = |bytes: i64| u64::try_from(bytes).map_err(|_| CallError::invalid("a size is negative"));
        let range = SizeRange { required: bytes(range.required_bytes)?, limit: bytes(range.limit_bytes)? };
        if range.limit != 0 && range.limit < range.required {
            return Err(CallError::invalid("the size limit is below the required size"));
        }
        Ok(range)
    }

    fn has(self, bytes: u64) -> bool {
        bytes >= self.required && (self.limit == 0 || (1..=self.limit).contains(&bytes))
    }

    /// Returns the size for a new volume whose source has the size `source`.
    pub fn of_new(self, source: u64) -> Result<u64> {
        let bytes = [self.required, source, self.limit].into_iter().find(|bytes| *bytes != 0).unwrap_or(0);
        if bytes < source || !self.has(bytes) {
            let why = format!("the source has a size of {source} bytes: request at least that");
            return Err(CallError::new(Code::OutOfRange, why));
        }
        Ok(bytes)
    }

    /// Returns the size after expanding a volume whose current size is `now`. A volume never shrinks.
    pub fn of_expanded(self, now: u64) -> Result<u64> {
        if self == SizeRange::default() {
            return Err(CallError::invalid("the new size is missing"));
        }
        let bytes = now.max(if self.required == 0 { self.limit } else { self.required });
        if !self.has(bytes) {
            let why = format!("the volume has a size of {now} bytes, and cannot shrink");
            return Err(CallError::new(Code::OutOfRange, why));
        }
        Ok(bytes)
    }
}

/// A requested page of a listing. A page's token is the ID of its first entry, so it stays valid while
/// entries are added and removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PageRequest<'a> {
    first: &'a str,
    entries_max: usize,
}

impl<'a> PageRequest<'a> {
    pub fn parse(token: &'a str, max_entries: i32, is_id: impl Fn(&str) -> bool) -> Result<PageRequest<'a>> {
        let entries_max = match usize::try_from(max_entries) {
            Ok(0) => PAGE_ENTRIES_MAX,
            Ok(entries) => entries.min(PAGE_ENTRIES_MAX),
            Err(_) => return Err(CallError::invalid("the number of entries is negative")),
        };
        if !token.is_empty() && !is_id(token) {
            return Err(CallError::new(
                Code::Aborted,
                "the continuation token is not valid: restart the listing from the beginning",
            ));
        }
        Ok(PageRequest { first: token, entries_max })
    }

    /// Selects this page from `all`, which must be sorted by ID. Returns the entries and the next page's
    /// token, which is empty after the last page.
    pub fn of<T>(&self, all: impl Iterator<Item = T>, id: impl Fn(&T) -> &str) -> (Vec<T>, String) {
        let mut rest = all.filter(|entry| id(entry) >= self.first);
        let page = rest.by_ref().take(self.entries_max).collect::<Vec<_>>();
        (page, rest.next().map(|entry| id(&entry).to_owned()).unwrap_or_default())
    }
}

/// Converts a size to the signed type that CSI uses.
pub(super) fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::volume_capability::access_mode::Mode;
    use crate::volume::capability;

    fn parameters(given: &[(&str, &str)]) -> Result<Parameters> {
        Parameters::parse(&given.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect())
    }

    fn range(required: u64, limit: u64) -> SizeRange {
        SizeRange { required, limit }
    }

    fn claim(modes: &[Mode], content: Option<Content>) -> Result<VolumeClaim> {
        VolumeClaim::parse(&pb::CreateVolumeRequest {
            volume_capabilities: modes.iter().copied().map(capability).collect(),
            volume_content_source: content.as_ref().map(Content::to_wire),
            ..Default::default()
        })
    }

    #[test]
    fn invalid_parameter_is_named_in_error() {
        let given = [("mode", "2770"), ("gid", "100"), ("files", "5"), ("csi.storage.k8s.io/pv/name", "a")];
        let usual = parameters(&[]).unwrap();
        assert_eq!(parameters(&given), Ok(Parameters { mode: 0o2770, gid: 100, files: Some(5), ..usual }));
        let limited = Parameters {
            history: Some(HistoryLimit::Bytes(1 << 30)),
            keep: Some(Duration::from_hours(24)),
            ..usual
        };
        assert_eq!(parameters(&[("history", "1Gi"), ("keep", "1d")]), Ok(limited));
        for wrong in [
            ("mode", "778"),
            ("mode", "10000"),
            ("uid", "-1"),
            ("gid", "users"),
            ("files", "0"),
            ("history", "much"),
            ("keep", "long"),
            ("size", "1"),
        ] {
            let error = parameters(&[wrong]).unwrap_err();
            assert_eq!(error.code, Code::InvalidArgument);
            assert!(error.message.contains(wrong.0), "{error}");
        }
    }

    #[test]
    fn volume_is_read_only_only_if_made_from_a_snapshot_with_read_only_access_modes() {
        let snapshot = Some(Content::Snapshot("snapshot:s".to_owned()));
        let is_read_only = |modes: &[Mode], content| claim(modes, content).unwrap().is_read_only;
        assert!(is_read_only(&[Mode::MultiNodeReaderOnly], snapshot.clone()));
        assert!(!is_read_only(&[Mode::MultiNodeReaderOnly, Mode::SingleNodeWriter], snapshot));
        assert!(!is_read_only(&[Mode::MultiNodeReaderOnly], None));
        assert!(claim(&[], None).is_err());
        assert!(claim(&[Mode::SingleNodeWriter], Some(Content::Volume(String::new()))).is_err());
    }

    #[test]
    fn repeated_request_must_match_existing_volume() {
        let empty = claim(&[Mode::SingleNodeWriter], None).unwrap();
        for fitting in [range(0, 0), range(10, 10), range(5, 0), range(0, 20)] {
            assert_eq!(empty.check_same(10, &empty, fitting), Ok(()));
        }
        let clone = VolumeClaim { content: Some(Content::Volume("/a".to_owned())), ..empty.clone() };
        let private = VolumeClaim { parameters: parameters(&[("mode", "700")]).unwrap(), ..empty.clone() };
        for (again, range) in
            [(&empty, range(11, 0)), (&empty, range(0, 9)), (&clone, range(0, 0)), (&private, range(0, 0))]
        {
            assert_eq!(empty.check_same(10, again, range).unwrap_err().code, Code::AlreadyExists);
        }
    }

    #[test]
    fn a_volume_is_no_smaller_than_its_source_and_never_shrinks() {
        let code = |result: Result<u64>| result.map_err(|error| error.code);
        for (range, source, expected) in [
            (range(0, 0), 0, Ok(0)),
            (range(0, 0), 7, Ok(7)),
            (range(0, 9), 0, Ok(9)),
            (range(8, 9), 7, Ok(8)),
            (range(6, 0), 7, Err(Code::OutOfRange)),
            (range(0, 6), 7, Err(Code::OutOfRange)),
        ] {
            assert_eq!(code(range.of_new(source)), expected, "{range:?} {source}");
        }
        assert_eq!(code(range(9, 0).of_expanded(7)), Ok(9));
        assert_eq!(code(range(5, 0).of_expanded(7)), Ok(7));
        assert_eq!(code(range(5, 6).of_expanded(7)), Err(Code::OutOfRange));
        assert_eq!(code(range(0, 0).of_expanded(7)), Err(Code::InvalidArgument));
        for (required_bytes, limit_bytes) in [(-1, 0), (0, -1), (2, 1)] {
            assert!(SizeRange::parse(Some(&pb::CapacityRange { required_bytes, limit_bytes })).is_err());
        }
    }

    #[test]
    fn page_token_stays_valid_after_its_entry_is_removed() {
        let page = |token, entries, ids: &[&'static str]| {
            PageRequest::parse(token, entries, |id| id.len() == 1)
                .map(|page| page.of(ids.iter().copied(), |id| id))
        };
        assert_eq!(page("", 2, &["a", "b", "c", "d"]), Ok((vec!["a", "b"], "c".to_owned())));
        assert_eq!(page("c", 0, &["a", "b", "d"]), Ok((vec!["d"], String::new())));
        assert_eq!(page("other", 0, &[]).unwrap_err().code, Code::Aborted);
        assert_eq!(page("", -1, &[]).unwrap_err().code, Code::InvalidArgument);
    }
}
