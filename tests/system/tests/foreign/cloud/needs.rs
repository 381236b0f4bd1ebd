//! Tests restripe and tiering against each reason for which a version may be needed (JA-14). The other
//! destructive operations are tested in `root/access/needs.rs`.
//!
//! Each case has two directories: `$keeps`, with the default policies, and `$lowers`, whose policies are
//! lowered.

use std::collections::BTreeMap;

use eggs_client::FileReader;
use eggs_client_core::needs::{Destroyer, Duty, Need};
use eggs_proto::InodeId;
use eggs_testkit::Software;
use eggs_tests::{
    Ctl, TOO_LONG, blocks, bytes, runtime, until, until_hard_links_are_allowed, until_propagated,
};

use super::{Cloud, MIB, write};

/// Returns commands that leave a file at `$lowers/d/f`, each with the need that is reported if the file is
/// spared.
fn cases(need: Need) -> Vec<(&'static str, Option<Need>)> {
    match need {
        // A directory may lower the redundancy of files that only its own tree needs.
        Need::Name => vec![
            ("put f $lowers/d/f; snapshot create s $lowers", None),
            ("put f $lowers/g; mv $lowers/g $lowers/d/f", None),
            ("put f $lowers/d/f; ln $lowers/d/f $lowers/link", None),
            ("put f $lowers/d/f; cp $lowers/d/f $lowers/g; mv $lowers/g $lowers/copy", None),
            ("policy set $keeps keep=0s --now; put f $keeps/f; mv $keeps/f $lowers/d/f", None),
        ],
        Need::Retention => vec![
            ("put f $lowers/d/f; ln $lowers/d/f $keeps/f; rm $keeps/f", Some(Need::HardLink)),
            ("put f $lowers/d/f; cp $lowers/d/f $keeps/d/f; rm -r $keeps/d", Some(Need::Borrower)),
        ],
        Need::OldName => vec![
            ("put f $keeps/f; mv $keeps/f $lowers/g; mv $lowers/g $lowers/d/f", Some(need)),
            ("put f $keeps/d/f; rmdir $lowers/d; mv $keeps/d $lowers/d", Some(need)),
        ],
        Need::HardLink => vec![("put f $keeps/f; ln $keeps/f $lowers/d/f", Some(need))],
        Need::Borrower => vec![("put f $lowers/d/f; cp $lowers/d/f $keeps/f", Some(need))],
        // Not even the snapshot's own directory may lower the redundancy.
        Need::LockedSnapshot => vec![
            ("put f $lowers/d/f; snapshot create s $lowers --for 1d --locked", Some(need)),
            (
                "put f $lowers/e; snapshot create s $lowers --for 1d --locked; mv $lowers/e $lowers/d/f",
                Some(need),
            ),
        ],
        Need::Snapshot => vec![
            ("put f $keeps/f; snapshot create s $keeps; mv $keeps/f $lowers/d/f", Some(need)),
            (
                "put f $keeps/d/f; snapshot create s $keeps; rmdir $lowers/d; mv $keeps/d $lowers/d",
                Some(need),
            ),
            (
                "put f $keeps/d/f; snapshot create s $keeps/d; rmdir $lowers/d; mv $keeps/d $lowers/d",
                Some(need),
            ),
        ],
        Need::ObjectLock => vec![(
            "policy set $lowers object-lock=on; put f $lowers/d/f; object-lock $lowers/d/f --for 1d",
            Some(need),
        )],
        // All files are open.
        Need::InUse => vec![("put f $lowers/d/f", None)],
    }
}

struct Cell {
    commands: &'static str,
    path: String,
    spared_for: Option<Need>,
}

fn prepare(ctl: &Ctl, destroyer: Destroyer) -> Vec<Cell> {
    let cell = |(number, (commands, need)): (usize, (&'static str, Option<Need>))| {
        let script = format!("mkdir -p $keeps/d $lowers/d; {commands}")
            .replace("$keeps", &format!("/keeps/{number}"))
            .replace("$lowers", &format!("/lowers/{number}"));
        script.split("; ").for_each(|command| drop(ctl.run(command.split(' ')).code(0)));
        let spared_for = need.filter(|&need| destroyer.owes(need) == Duty::KeepRedundancy);
        Cell { commands, path: format!("/lowers/{number}/d/f"), spared_for }
    };
    Need::ALL.into_iter().flat_map(cases).enumerate().map(cell).collect()
}

/// Runs all cases against one destructive operation. `lower` lowers the policies of `/lowers`, and waits
/// until the operation reports that it has spared the given numbers of files. Every other file must end up
/// with `lowered_blocks` blocks on the disks.
fn check_column(destroyer: Destroyer, lowered_blocks: usize, lower: impl Fn(&Ctl, &BTreeMap<Need, u64>)) {
    let cloud = Cloud::start(Software::Garage);
    let (up, ctl) = cloud.up();
    until_hard_links_are_allowed(&up);
    let contents = bytes(MIB, 1);
    write(&cloud.path("f"), &contents);
    let cells = prepare(&ctl, destroyer);
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    let readers =
        cells.iter().map(|cell| runtime.block_on(client.open(&cell.path)).unwrap()).collect::<Vec<_>>();
    let mut spared = BTreeMap::new();
    cells.iter().filter_map(|cell| cell.spared_for).for_each(|need| *spared.entry(need).or_default() += 1);

    // The search for needs uses the totals, so wait until they have propagated.
    runtime.block_on(until_propagated(&client));
    ctl.back_up();
    lower(&ctl, &spared);
    let has_parity =
        |file: InodeId| runtime.block_on(client.spans(file)).unwrap()[0].blocks.as_ref().unwrap().parity == 2;
    let wrong = |is_spared: bool| {
        let is_wrong = |(cell, reader): &(&Cell, &FileReader)| {
            cell.spared_for.is_some() == is_spared && has_parity(reader.inode()) != is_spared
        };
        cells.iter().zip(&readers).filter(is_wrong).map(|(cell, _)| cell.commands).collect::<Vec<_>>()
    };
    until("all other files are lowered", TOO_LONG, || wrong(false).is_empty().then_some(()));
    assert_eq!(wrong(true), [""; 0], "these have lost their parity");
    let left: usize = cells.iter().map(|cell| cell.spared_for.map_or(lowered_blocks, |_| 4 + 2)).sum();
    until("the old blocks are erased", TOO_LONG, || (blocks(&up) == left).then_some(()));
    up.assert_backup_is_whole();
    for (cell, reader) in cells.iter().zip(&readers) {
        assert!(runtime.block_on(reader.read_at(0, MIB)).unwrap() == contents, "{}", cell.commands);
    }
    up.stop();
}

#[test]
fn restripe_does_not_lower_the_parity_of_retained_versions() {
    check_column(Destroyer::Restripe, 1, |ctl, spared| {
        drop(ctl.run(["policy", "set", "/lowers", "span=64M:mirror1"]).code(0));
        let said = ctl.run(["restripe", "/lowers", "--wait"]).code(0).stderr;
        let job = &ctl.ok("restripe ls --json").json()[0];
        assert_eq!(job["files_failed"], 0, "{job}");
        for (need, &files) in spared {
            assert!(
                job["files_spared"][need.name()] == files && said.contains(need.keeper()),
                "{need:?}: {job} {said}"
            );
        }
    });
}

#[test]
fn tiering_keeps_retained_versions_on_local_disks() {
    check_column(Destroyer::Tiering, 0, |ctl, spared| {
        ctl.ok("policy set /lowers local=1s");
        for need in spared.keys() {
            let words = format!("kept on the disks by {}", need.keeper());
            until(&words, TOO_LONG, || ctl.run(["repairs"]).text().contains(&words).then_some(()));
        }
    });
}
