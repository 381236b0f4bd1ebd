//! Tests that Samba serves a mount with the `smb.conf` from `deploy/samba`, using Samba's own client.

use std::fs::{self, Permissions};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_tests::{MountedDirectory, Process, TOO_LONG, Up, bytes, reserve_port, run, scratch, until};

const SHIPPED: &str = include_str!("../../../../../deploy/samba/smb.conf");
/// An unprivileged user that exists on every Linux system.
const USER: &str = "nobody";
const PASSWORD: &str = "only-for-this-test";

struct Samba {
    server: Process,
    address: SocketAddr,
    /// Directory with Samba's settings and state, and the client's local files.
    folder: PathBuf,
}

impl Samba {
    fn start(folder: &Path, share: &Path) -> Samba {
        let address = reserve_port();
        let mut settings = SHIPPED.replace("/mnt/share", &share.display().to_string());
        settings += &format!("[global]\nsmb ports = {}\n", address.port());
        settings += &format!("interfaces = {}/8\nbind interfaces only = yes\n", address.ip());
        for name in [
            "private dir",
            "lock directory",
            "state directory",
            "cache directory",
            "pid directory",
            "ncalrpc dir",
        ] {
            let directory = folder.join(name.replace(' ', "-"));
            fs::create_dir_all(&directory).unwrap();
            settings += &format!("{name} = {}\n", directory.display());
        }
        let file = folder.join("smb.conf");
        fs::write(&file, settings).unwrap();
        let twice = format!("{PASSWORD}\n{PASSWORD}\n");
        run(
            Command::new("smbpasswd").arg("-c").arg(&file).args(["-s", "-a", USER]),
            twice.as_bytes(),
            TOO_LONG,
        )
        .ok();
        let mut smbd = Command::new("smbd");
        smbd.args(["--foreground", "--debug-stdout", "--configfile"]).arg(&file);
        let server = Process::spawn("smbd", &mut smbd);
        until("Samba listens", TOO_LONG, || TcpStream::connect(address).ok());
        Samba { server, address, folder: folder.to_owned() }
    }

    /// Runs one `smbclient` command and returns its output.
    fn client(&self, command: &str) -> String {
        let mut client = Command::new("smbclient");
        client.current_dir(&self.folder).env("TZ", "UTC");
        client.arg(format!("//{}/share", self.address.ip()));
        client.args(["--configfile", "smb.conf", "--port", &self.address.port().to_string()]);
        client.args(["--user", &format!("{USER}%{PASSWORD}"), "--command", command]);
        let outcome = run(&mut client, b"", TOO_LONG);
        let said = format!("{}{}", String::from_utf8_lossy(&outcome.stdout), outcome.stderr);
        assert!(outcome.code == Some(0) && !said.contains("NT_STATUS"), "{command}: {said}");
        said
    }

    fn put(&self, path: &str, contents: &[u8]) {
        fs::write(self.folder.join("sent"), contents).unwrap();
        self.client(&format!("put sent \"{path}\""));
    }

    fn get(&self, path: &str) -> Vec<u8> {
        self.client(&format!("get \"{path}\" received"));
        fs::read(self.folder.join("received")).unwrap()
    }
}

#[test]
fn a_share_stores_files_and_shows_snapshots_as_previous_versions() {
    let folder = scratch();
    fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /share");
    let mount =
        MountedDirectory::start_of(up.address(), &folder.path().join("m"), "/share", &["--allow-other"]);
    fs::set_permissions(mount.path(), Permissions::from_mode(0o777)).unwrap();
    let mut samba = Samba::start(&folder.path().join("samba"), mount.path());

    let first = bytes(3_000_000, 1);
    samba.client("mkdir team");
    samba.put("team/report", &first);
    assert!(ctl.ok("cat /share/team/report").stdout == first, "a closed file is in the cluster");
    samba.put("team/deleted", b"deleted");
    ctl.ok("snapshot create weekly-2026-11-30 /share");
    samba.put("team/report", b"second");
    ctl.ok("snapshot create daily-2026-12-01 /share");
    ctl.ok("snapshot create before-cleanup /share");

    // Save like office programs do: write a temporary file, then rename it over the original.
    samba.put("team/~report.tmp", b"third");
    samba.client("rename team/~report.tmp team/report -f");
    samba.client("del team/deleted");
    assert_eq!(samba.get("TEAM/Report"), b"third");

    let versions = samba.client("allinfo team/report");
    let listed = versions.lines().filter(|line| line.starts_with("@GMT-")).collect::<Vec<_>>();
    assert_eq!(listed, ["@GMT-2026.12.01-00.00.00", "@GMT-2026.11.30-00.00.00"], "{versions}");
    assert_eq!(samba.get(&format!("{}/team/report", listed[0])), b"second");
    assert!(samba.get(&format!("{}/team/report", listed[1])) == first);
    assert_eq!(samba.get(&format!("{}/team/deleted", listed[1])), b"deleted");

    // An alternate data stream does not appear as a separate file, and server-side copy works.
    samba.put("team/report:Zone.Identifier", b"[ZoneTransfer]");
    assert_eq!(samba.get("team/report:Zone.Identifier"), b"[ZoneTransfer]");
    samba.client("scopy team/report team/copy");
    assert_eq!(ctl.names("/share/team"), ["copy", "report"]);
    assert_eq!(ctl.ok("cat /share/team/copy").text(), "third");

    ctl.run_with(["put", "-", "/share/team/copy"], b"from another host").ok();
    until("the share has the new version", TOO_LONG, || {
        (samba.get("team/copy") == b"from another host").then_some(())
    });
    samba.server.signal(rustix::process::Signal::TERM);
    samba.server.wait(TOO_LONG);
    mount.stop();
    up.stop();
}
