//! Validates the kubelet's requests.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use eggs_client::Login;
use tonic::Status;

use super::state::StagedVolumeRecord;
use crate::pb;
use crate::volume::{LOGIN, VolumeAccess, VolumeMountSource, WRITABLE, is_plain_path};

/// Mount options that are passed to `eggsctl mount` as flags. Its other flags are excluded because they refer
/// to the mounter's files or ports.
const FLAGS: &str = "durable gid grace lock-ttl locks max-requests meta-ttl no-cache no-exec no-holds offline uid whole-files";
/// Mount options that are ignored because they describe the default behaviour.
const IGNORED: &str = "defaults noatime nodev nodiratime nosuid relatime rw";

pub(super) fn id(id: &str) -> Result<&str, Status> {
    if id.is_empty() { Err(Status::invalid_argument("the volume id is missing")) } else { Ok(id) }
}

/// Normalises a path to the form used in the mount table, without accessing whatever is mounted there.
pub(super) fn place(path: &str, what: &str) -> Result<PathBuf, Status> {
    let typed = Path::new(path);
    let is_plain = is_plain_path(path);
    let Some((parent, name)) = typed.parent().zip(typed.file_name()).filter(|_| is_plain) else {
        return Err(Status::invalid_argument(format!("the {what} must be an absolute path, not {path:?}")));
    };
    Ok(parent.canonicalize().unwrap_or_else(|_| parent.to_owned()).join(name))
}

pub(super) fn usage<'a>(
    capability: Option<&'a pb::VolumeCapability>,
    context: &HashMap<String, String>,
) -> Result<VolumeAccess<'a>, Status> {
    let usage = VolumeAccess::of(
        capability.ok_or_else(|| Status::invalid_argument("the volume capability is missing"))?,
    )?;
    let has_option = options(&usage).any(|option| option == "ro");
    let is_writable = context.get(WRITABLE).is_some_and(|value| value == "true");
    Ok(VolumeAccess { is_read_only: (usage.is_read_only && !is_writable) || has_option, ..usage })
}

/// The pod's `fsGroup`.
pub(super) fn group(usage: &VolumeAccess<'_>) -> Result<Option<u32>, Status> {
    let text = &usage.mount.volume_mount_group;
    let wrong = |_| Status::invalid_argument(format!("the mount group must be a number, not {text:?}"));
    Some(text).filter(|text| !text.is_empty()).map(|text| text.parse().map_err(wrong)).transpose()
}

/// Builds the record of a newly staged volume, which has no bind mounts for pods (targets) yet, and returns
/// it with the volume's login.
pub(super) fn staged(request: &pb::NodeStageVolumeRequest) -> Result<(StagedVolumeRecord, Login), Status> {
    let id = id(&request.volume_id)?.to_owned();
    let staging = place(&request.staging_target_path, "staging path")?;
    let usage = usage(request.volume_capability.as_ref(), &request.volume_context)?;
    let VolumeMountSource { path, at } = VolumeMountSource::of(&id, &request.volume_context)?;
    let mut flags = flags(options(&usage))?;
    flags.extend(at.iter().map(|at| format!("--at={at}")));
    let login = request.secrets.get(LOGIN).ok_or_else(|| {
        Status::invalid_argument(format!(
            "the volume needs a nodeStageSecretRef to a Secret with the key {LOGIN}"
        ))
    })?;
    let login = Login::parse(login)
        .map_err(|error| Status::invalid_argument(format!("the stage Secret: {error}")))?;
    let is_read_only = usage.is_read_only || at.is_some();
    Ok((StagedVolumeRecord { id, staging, path, flags, is_read_only, targets: BTreeMap::new() }, login))
}

fn options<'a>(usage: &VolumeAccess<'a>) -> impl Iterator<Item = &'a str> + use<'a> {
    usage.mount.mount_flags.iter().flat_map(|list| list.split(',')).filter(|option| !option.is_empty())
}

fn flags<'a>(options: impl Iterator<Item = &'a str>) -> Result<Vec<String>, Status> {
    let mut flags = BTreeMap::new();
    for option in options {
        let option = if option == "noexec" { "no-exec" } else { option };
        let name = option.split_once('=').map_or(option, |(name, _)| name);
        if FLAGS.split(' ').any(|known| known == name) {
            flags.insert(name, format!("--{option}"));
        } else if option != "ro" && !IGNORED.split(' ').any(|known| known == option) {
            return Err(Status::invalid_argument(format!(
                "{name:?} is not a mount option; valid options are ro {FLAGS}"
            )));
        }
    }
    Ok(flags.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_harmless_mount_options_become_flags() {
        let typed = ["ro", "noatime", "noexec", "meta-ttl=1s", "meta-ttl=5s"];
        assert_eq!(flags(typed.into_iter()).unwrap(), ["--meta-ttl=5s", "--no-exec"]);
        for option in ["log=/etc/passwd", "cache-dir=/", "shuckle=a:1", "suid", "--uid=0"] {
            assert!(flags([option].into_iter()).is_err(), "{option}");
        }
    }

    #[test]
    fn paths_must_be_absolute_and_not_the_root() {
        assert_eq!(place("/nowhere/a/", "path").unwrap(), Path::new("/nowhere/a"));
        for path in ["", "/", "a", "/a/.."] {
            assert!(place(path, "path").is_err(), "{path}");
        }
    }
}
