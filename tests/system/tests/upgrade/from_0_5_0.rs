//! The upgrade from 0.5.0. A host can return to 0.5.0 until the last one is upgraded, and the cluster then
//! switches to level 6.

use eggs_client::Client;
use eggs_client::internal::Internal;
use eggs_daemon::VERSION;
use eggs_proto::limits::LEVEL_0_5_0;
use eggs_tests::{
    Ctl, Daemons, Process, TOO_LONG, Up, bytes, old_programs, runtime, scratch, until, until_level,
    until_upgraded,
};

use super::{Upgrade, an_earlier_version_is_refused, create_closed, formats, from_0_4_0, with_release};
use crate::root::mount::journal::kill_mounts_under_load;

/// Fills a new directory with features that the load does not use. Since 0.5.0, a version stays at its key
/// when its file is moved.
fn fill(ctl: &Ctl, directory: &str) {
    from_0_4_0::fill(ctl, directory);
    ctl.run_with(["put", "-", &format!("{directory}/versions/from")], b"moved").ok();
    ctl.ok(&format!("mv {directory}/versions/from {directory}/versions/to"));
}

fn assert_filled(ctl: &Ctl, directory: &str) {
    from_0_4_0::assert_filled(ctl, directory);
    assert_eq!(ctl.ok(&format!("cat {directory}/versions/to")).text(), "moved");
    let version = &ctl.ok(&format!("log --json {directory}/versions/from")).json()[0];
    let read = format!("cat --at {} {directory}/versions/from", version["created_at_ns"]);
    assert_eq!(ctl.ok(&read).text(), "moved");
}

#[test]
fn hosts_are_upgraded_one_by_one_under_load() {
    with_release("0.5.0", |network, old, folder| {
        let (hosts, login) = create_closed(folder, network, old);
        runtime().block_on(async { until_level(&hosts.client().await, LEVEL_0_5_0).await });
        let ctl = hosts.ctl();
        let old_ctl = ctl.with_programs(old);
        fill(&old_ctl, "/before");
        let mut upgrade = Upgrade::begin(hosts, old, Some(login));

        upgrade.install(0, None);
        let said = ctl.run(["doctor"]).code(1).text();
        assert!(said.contains("0.5.0") && said.contains(VERSION), "{said}");
        fill(&ctl, "/mixed");
        upgrade.install(1, None);
        upgrade.compare_replicas();
        assert_eq!(formats(&upgrade.hosts), ["eggsfs 6"; 9], "until here every host can go back");
        upgrade.install(0, Some(old));
        upgrade.install(2, None);
        upgrade.compare_replicas();
        upgrade.install(0, None);
        upgrade.runtime.block_on(async { until_upgraded(&upgrade.hosts.client().await).await });
        upgrade.wait_for_progress();
        fill(&ctl, "/upgraded");
        fill(&old_ctl, "/after");

        let mut hosts = upgrade.finish();
        assert_eq!(formats(&hosts), ["eggsfs 7"; 9]);
        an_earlier_version_is_refused(&mut hosts, old);
        for directory in ["/before", "/mixed", "/upgraded", "/after"] {
            assert_filled(&ctl, directory);
            assert_filled(&old_ctl, directory);
        }
    });
}

/// Version 0.5.0 permanently closed a disk that had been offline, and reported a single copy of each file as
/// healthy.
#[test]
fn mirror_degraded_by_0_5_0_is_reported_and_restored() {
    let folder = scratch();
    let data = folder.path().join("data");
    let contents = bytes(700_000, 1);
    let old = eggs_tests::measured_program(&old_programs("0.5.0").join("eggsctl"));
    let mut command = Up::command_of(old, &data, &["--disks", "2", "--lost-after", "1s"]);
    let up = Up::ready(Process::spawn("up", &mut command), &data);
    let ctl = up.ctl();
    ctl.run_with(["put", "-", "/f"], &contents).ok();
    let disk = eggs_tests::default_disks(&data).remove(0);
    let aside = folder.path().join("aside");
    std::fs::rename(&disk, &aside).unwrap();
    let parity = |ctl: &Ctl| ctl.ok("stat --json /f").json()["spans"][0]["parity"].clone();
    until("one copy", TOO_LONG, || (parity(&ctl) == 0).then_some(()));
    std::fs::rename(&aside, &disk).unwrap();
    let _ = ctl.run(["status", "--wait"]).code(0);
    up.stop();

    let up = Up::start(&data);
    let ctl = up.ctl();
    let status = ctl.run(["status", "--check"]).code(1).text();
    let command = status.split('`').find_map(|part| part.strip_prefix("eggsctl disk drain --undo"));
    ctl.ok(&format!("disk drain --undo{}", command.expect(&status)));
    let _ = ctl.run(["status", "--wait"]).code(0);
    assert_eq!(parity(&ctl), 1);
    assert!(ctl.ok("cat /f").stdout == contents);
}

#[test]
fn contents_that_wait_in_the_metadata_are_read_by_0_5_0() {
    let folder = scratch();
    let daemons = Daemons::start(folder.path());
    let contents = bytes(100_000, 1);
    let runtime = runtime();
    let client =
        runtime.block_on(Client::builder().address(daemons.shuckle().to_string()).connect()).unwrap();
    until("the contents wait", TOO_LONG, || {
        runtime.block_on(async {
            let mut writer = client.make("/f").replace(eggs_client::Replace::File).writer().await.unwrap();
            Internal(&client).let_contents_wait(&mut writer);
            writer.write(&contents).await.unwrap();
            let file = writer.finish().await.unwrap().inode;
            client.spans(file).await.unwrap()[0].blocks.is_none().then_some(())
        })
    });
    let old_ctl = daemons.ctl().with_programs(old_programs("0.5.0"));
    assert!(old_ctl.ok("cat /f").stdout == contents);
    old_ctl.ok("verify /f");
}

#[test]
fn journal_of_a_new_mount_is_replayed_in_a_cluster_of_0_5_0() {
    let folder = scratch();
    let data = folder.path().join("data");
    let old = eggs_tests::measured_program(&old_programs("0.5.0").join("eggsctl"));
    let up = Up::ready(Process::spawn("up", &mut Up::command_of(old, &data, &[])), &data);
    runtime().block_on(async { until_level(&up.client().await, LEVEL_0_5_0).await });
    up.ctl().ok("mkdir /d");
    kill_mounts_under_load(&up, folder.path());
    up.ctl().with_programs(old_programs("0.5.0")).ok("verify -r /d");
    up.stop();
}

/// Scripts read this output, whatever the same commands show at a terminal.
#[test]
fn piped_output_and_exit_codes_are_those_of_0_5_0() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let old_ctl = ctl.with_programs(old_programs("0.5.0"));
    ctl.ok("mkdir -p /d/below");
    for (path, size) in [("/d/large", 1 << 20), ("/d/small", 9), ("/d/small", 10), ("/d/gone", 3)] {
        ctl.run_with(["put", "-", path], &bytes(size, 1)).ok();
    }
    ctl.ok("rm /d/gone");
    ctl.ok("ln -s large /d/link");
    let commands = "ls /d; ls -lhR /; ls -l --deleted /d; ls --json /d; ls /d/none; ls relative; stat /d /d/large /d/link; \
        stat --json /d/large; tree; du -h; find /d --name large; cat /d/small; readlink /d/link; checksum /d/large; \
        policy get /d; cp -r /d/below /copy; mv /none /d; rm -fv /none; mkdir -pv /d; \
        sync -n eggs:/d local; log --json /d/small";
    for words in commands.split("; ") {
        let [old, new] = [&old_ctl, &ctl].map(|ctl| ctl.run(words.split(' ')));
        assert_eq!((new.code, new.text()), (old.code, old.text()), "{words}");
    }
    // The figures of these commands change by themselves, so only their words are compared.
    for command in ["policy set /d keep=40d", "status", "df"] {
        let words = |ctl: &Ctl| {
            let text = ctl.ok(command).text().replace(|letter: char| letter.is_ascii_digit(), "");
            text.split_whitespace().map(str::to_owned).collect::<Vec<_>>()
        };
        until(command, TOO_LONG, || (words(&ctl) == words(&old_ctl)).then_some(()));
    }
    up.stop();
}
