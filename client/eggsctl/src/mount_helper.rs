//! Runs this program as the helpers that mount(8) and umount(8) call: `mount.eggsfs`, `mount.fuse.eggsfs` and
//! `umount.fuse.eggsfs`.
//!
//! mount(8) picks the helper by the type in `/etc/fstab`. For a remount it uses the type in the mount table,
//! and so does umount(8). `mount.eggsfs HOST:PORT:/PATH MOUNTPOINT -o OPTIONS` becomes `eggsctl mount`.
//! Options of that command are written without leading dashes: `ro,allow_other,uid=1000`.
//! `umount.fuse.eggsfs` becomes `eggsctl umount`, which waits until everything is stored, so a host that
//! shuts down also waits for that.
//!
//! Under the name `chaosfs`, this program runs `eggsctl chaos`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::Path;

use crate::failure::{CommandFailure, Outcome};

const MOUNT: &str = "mount.eggsfs";
const REMOUNT: &str = "mount.fuse.eggsfs";
const UMOUNT: &str = "umount.fuse.eggsfs";
const CHAOS: &str = "chaosfs";
const USAGE: &str = "usage: mount.eggsfs HOST:PORT:/PATH MOUNTPOINT [-o OPTIONS]";

/// Mount options that are ignored, because they are meant for mount(8) or systemd, or describe what mounts do
/// anyway.
const IGNORED: &str = "_netdev async atime auto default_permissions defaults dev diratime dirsync exec group lazytime noatime noauto \
                       nodev nodiratime nofail nosuid nouser owner relatime rw suid user users";
/// Mount options that have a different name in `eggsctl mount`. mount(8) does not pass on `suid` and `dev`,
/// hence `allow_suid` and `allow_dev`.
const RENAMED: &[(&str, &str)] =
    &[("ro", "read-only"), ("noexec", "no-exec"), ("allow_suid", "suid"), ("allow_dev", "dev")];
/// Mount options that are rejected because the mount cannot honor them, each with the reason.
const REFUSED: &[(&str, &str)] = &[
    ("foreground", "mount(8) would block until the filesystem is unmounted"),
    ("mand", "mandatory locks are not available"),
    ("strictatime", "reading a file never changes its access time"),
    ("sync", "writes are durable only after close or fsync"),
];

/// The command line that mount(8) or umount(8) passes to the helper.
#[derive(Default)]
struct MountHelperArgs {
    operands: Vec<OsString>,
    /// The values of `-o`, each a comma-separated list.
    options: Vec<OsString>,
    /// The letters of short flags such as `-sv`.
    letters: String,
    namespace: Option<OsString>,
}

impl MountHelperArgs {
    fn read(given: Vec<OsString>) -> Outcome<MountHelperArgs> {
        let mut line = MountHelperArgs::default();
        let mut given = given.into_iter().skip(1);
        while let Some(argument) = given.next() {
            match argument.to_str() {
                Some("-o") => line.options.extend(given.next()),
                Some("-N") => line.namespace = given.next(),
                Some("-t") => drop(given.next()),
                Some(letters) if letters.starts_with('-') && letters.len() > 1 => {
                    line.letters.push_str(&letters[1..]);
                }
                _ => line.operands.push(argument),
            }
        }
        match line.namespace {
            Some(_) => {
                Err(CommandFailure::Usage("-N is not supported: run this under `nsenter --mount`".to_owned()))
            }
            None => Ok(line),
        }
    }
}

/// Translates the process's command line into the arguments of `eggsctl`. Returns `None` if there is nothing
/// to run.
pub fn arguments(given: Vec<OsString>) -> Outcome<Option<Vec<OsString>>> {
    let program = given.first().and_then(|program| Path::new(program).file_name()?.to_str());
    match program {
        Some(MOUNT | REMOUNT) => mount(MountHelperArgs::read(given)?),
        Some(UMOUNT) => Ok(Some(umount(MountHelperArgs::read(given)?))),
        Some(CHAOS) => Ok(Some(
            ["eggsctl".into(), "chaos".into()].into_iter().chain(given.into_iter().skip(1)).collect(),
        )),
        _ => Ok(Some(given)),
    }
}

fn mount(line: MountHelperArgs) -> Outcome<Option<Vec<OsString>>> {
    // mount(8) always passes both the source and the mountpoint, and never long options such as `--help`.
    if line.operands.len() < 2 || line.letters.contains('-') {
        return Err(CommandFailure::Usage(USAGE.to_owned()));
    }
    if line.letters.contains('f') {
        return Ok(None);
    }
    let words = line
        .options
        .iter()
        .filter_map(|list| list.to_str())
        .flat_map(|list| list.split(','))
        .collect::<Vec<_>>();
    if words.contains(&"remount") {
        words.iter().try_for_each(|word| option(word.as_bytes()).map(drop))?;
        let place = Path::new(&line.operands[1]);
        return eggs_mount::remount(place, &words)
            .map(|()| None)
            .map_err(|error| CommandFailure::io(place.display(), &error));
    }
    let mut arguments: Vec<OsString> = vec!["eggsctl".into(), "mount".into()];
    arguments.extend(line.letters.contains('v').then(|| "-v".into()));
    for options in &line.options {
        for named in options.as_bytes().split(|&byte| byte == b',') {
            arguments.extend(option(named)?);
        }
    }
    // mount(8) reorders the options, so the safer of two conflicting options wins.
    for (word, flag) in [("nosuid", "--suid"), ("nodev", "--dev")] {
        arguments.retain(|given| given != flag || !words.contains(&word));
    }
    let mut operands = line.operands.into_iter();
    let source = operands.next().unwrap_or_default();
    let (shuckle, path) = eggs_mount::split_source(source.as_bytes());
    if let Some(shuckle) = shuckle {
        arguments.extend(["--shuckle".into(), OsStr::from_bytes(shuckle).to_owned()]);
    }
    arguments.push("--".into());
    arguments.extend(operands);
    arguments.push(OsStr::from_bytes(path).to_owned());
    Ok(Some(arguments))
}

fn umount(line: MountHelperArgs) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["eggsctl".into(), "umount".into()];
    arguments.extend(line.letters.contains('l').then(|| "--lazy".into()));
    arguments.extend(line.letters.contains('f').then(|| "--force".into()));
    arguments.push("--".into());
    arguments.extend(line.operands);
    arguments
}

fn option(option: &[u8]) -> Outcome<Option<OsString>> {
    let (name, value) = match option.iter().position(|&byte| byte == b'=') {
        Some(at) => (&option[..at], &option[at..]),
        None => (option, &b""[..]),
    };
    let is_comment = name == b"comment" || name.starts_with(b"x-") || name.starts_with(b"X-");
    if name.is_empty() || is_comment || IGNORED.split(' ').any(|ignored| ignored.as_bytes() == name) {
        return Ok(None);
    }
    if let Some((name, reason)) = REFUSED.iter().find(|(refused, _)| refused.as_bytes() == name) {
        return Err(CommandFailure::Usage(format!("option '{name}' is not supported: {reason}")));
    }
    let renamed = RENAMED.iter().find(|(theirs, _)| theirs.as_bytes() == name);
    let name: Vec<u8> = match renamed {
        Some((_, ours)) => ours.as_bytes().to_vec(),
        None => name.iter().map(|&byte| if byte == b'_' { b'-' } else { byte }).collect(),
    };
    Ok(Some(OsString::from_vec([b"--", &name[..], value].concat())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command_line::{Command, EggsctlCli};
    use clap::Parser as _;

    fn words(line: &str) -> Outcome<Option<Vec<String>>> {
        let arguments = arguments(line.split(' ').map(OsString::from).collect())?;
        let text = |arguments: Vec<OsString>| {
            arguments.into_iter().map(|argument| argument.into_string().unwrap()).collect()
        };
        Ok(arguments.map(text))
    }

    #[test]
    fn arguments_are_unchanged_for_other_program_names() {
        let line = "/usr/bin/eggsctl mount /m -o ro";
        assert_eq!(words(line).unwrap().unwrap().join(" "), line);
    }

    #[test]
    fn fstab_lines_translate_to_mount_commands() {
        for (line, command) in [
            ("h:5000:/a /m -o rw", "eggsctl mount --shuckle h:5000 -- /m /a"),
            (
                "a:1,b:1:/ /m -sv -o ro,_netdev,x-a=b,allow_other,uid=7",
                "eggsctl mount -v --read-only --allow-other --uid=7 --shuckle a:1,b:1 -- /m /",
            ),
            (
                "/a /m -t fuse.eggsfs -o at=2026-12-01,noexec",
                "eggsctl mount --at=2026-12-01 --no-exec -- /m /a",
            ),
            ("/ /m -o metrics=127.0.0.1:9500", "eggsctl mount --metrics=127.0.0.1:9500 -- /m /"),
            ("/ /m -o nosuid,allow_suid,allow_dev", "eggsctl mount --dev -- /m /"),
            ("h:5000 /m", "eggsctl mount --shuckle h:5000 -- /m /"),
            // The options that mount(8) passes for an fstab line with
            // `_netdev,user,nofail,noatime,nodiratime,dirsync,default_permissions`.
            (
                "h:1:/ /m -o rw,noatime,nodiratime,dirsync,noexec,nosuid,nodev,default_permissions,_netdev,user,nofail",
                "eggsctl mount --no-exec --shuckle h:1 -- /m /",
            ),
        ] {
            let words = words(&format!("/sbin/mount.eggsfs {line}")).unwrap().unwrap();
            assert_eq!(words.join(" "), command);
            assert!(matches!(EggsctlCli::try_parse_from(words).unwrap().command, Command::Mount(_)));
        }
        assert_eq!(words("mount.eggsfs h:1:/ /m -f").unwrap(), None);
        let unknown = words("mount.eggsfs h:1:/ /m -o nonsense").unwrap().unwrap();
        assert!(EggsctlCli::try_parse_from(unknown).is_err());
        for (name, _) in REFUSED {
            let refused = words(&format!("mount.eggsfs h:1:/ /m -o rw,{name}")).unwrap_err();
            assert!(refused.line("mount").unwrap().contains(name));
        }
    }

    #[test]
    fn missing_mountpoint_is_a_usage_error() {
        for line in ["", " --help", " h:1:/", " h:1:/ -o ro", " h:1:/ /m --read-only"] {
            let refused = words(&format!("mount.eggsfs{line}")).unwrap_err();
            assert_eq!(refused.exit_code(), 2, "{line}");
            assert!(refused.line("mount").unwrap().contains("usage: mount.eggsfs"), "{line}");
        }
    }

    #[test]
    fn umount_helper_translates_to_eggsctl_umount() {
        for (line, command) in [
            ("/m", "eggsctl umount -- /m"),
            ("/m -v -lf -t fuse.eggsfs", "eggsctl umount --lazy --force -- /m"),
        ] {
            let words = words(&format!("/sbin/umount.fuse.eggsfs {line}")).unwrap().unwrap();
            assert_eq!(words.join(" "), command);
            assert!(matches!(EggsctlCli::try_parse_from(words).unwrap().command, Command::Umount(_)));
        }
    }
}
