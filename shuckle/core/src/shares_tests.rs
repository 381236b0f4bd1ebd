//! Tests which janitors get a share, and how the reports of several janitors add up.

use eggs_proto::limits::STALE_AFTER;

use super::*;

const NOW: Time = Time(1);

fn janitor(host: &str, tasks: Vec<pb::JanitorTask>) -> pb::RegisterJanitor {
    pb::RegisterJanitor {
        boot: host.bytes().map(u64::from).sum(),
        host: host.into(),
        address: "127.0.0.1:5005".into(),
        share: Some(pb::JanitorShare::default()),
        tasks,
        ..Default::default()
    }
}

/// Records these heartbeats. The first janitor becomes the chosen one.
fn heard(reports: impl IntoIterator<Item = pb::RegisterJanitor>) -> Janitors {
    let mut janitors = Janitors::default();
    for report in reports {
        janitors.hear(&report, NOW);
    }
    janitors
}

fn shares(janitors: &Janitors, now: Time) -> String {
    let share = |member: pb::JanitorMember| match member.share {
        Some(share) => format!("{} {}/{}", member.host, share.index, share.count),
        None => format!("{} -", member.host),
    };
    janitors.info(now).unwrap().members.into_iter().map(share).collect::<Vec<_>>().join(", ")
}

fn repair(spans_done: u64, spans_total: u64, least_redundancy: u32) -> pb::JanitorTask {
    let kind = JanitorTaskRepair.into();
    pb::JanitorTask { kind, about: 7, spans_done, spans_total, least_redundancy, ..Default::default() }
}

#[test]
fn work_is_divided_among_live_janitors_that_are_not_stuck() {
    let stuck = |host| pb::RegisterJanitor { stuck: true, ..janitor(host, vec![]) };
    let mut janitors = heard(["b", "c", "a"].map(|host| janitor(host, vec![])));
    assert_eq!(shares(&janitors, NOW), "a 1/3, b 0/3, c 2/3");
    assert!(janitors.hear(&stuck("b"), NOW), "it stays the chosen one");
    assert_eq!(shares(&janitors, NOW), "a 0/2, b -, c 1/2");
    assert!(!janitors.hear(&stuck("a"), NOW) && !janitors.hear(&stuck("c"), NOW));
    assert_eq!(shares(&janitors, NOW), "a 1/3, b 0/3, c 2/3");
    let later = NOW.saturating_add(STALE_AFTER);
    assert_eq!(shares(&janitors, later), "");
    assert!(janitors.hear(&janitor("c", vec![]), later));
    assert_eq!(shares(&janitors, later), "c 0/1");
}

#[test]
fn a_janitor_of_an_earlier_version_does_everything_or_nothing() {
    let old = pb::RegisterJanitor { share: None, ..janitor("a", vec![]) };
    let new = janitor("b", vec![]);
    assert_eq!(shares(&heard([new.clone(), old.clone()]), NOW), "a -, b 0/1");
    let mut janitors = heard([old, new]);
    assert_eq!(shares(&janitors, NOW), "a 0/1, b -");
    janitors.hear(&pb::RegisterJanitor { boot: 1, ..janitor("a", vec![]) }, NOW);
    assert_eq!(shares(&janitors, NOW), "a 0/2, b 1/2", "it was upgraded");
}

#[test]
fn only_the_first_janitor_can_report_a_disk_as_empty() {
    let empty = || vec![repair(5, 5, NOTHING_AT_RISK)];
    let least =
        |reports: [pb::RegisterJanitor; 2]| heard(reports).info(NOW).unwrap().tasks[0].least_redundancy;
    for (first, second, expected) in [
        (empty(), vec![], NOTHING_AT_RISK),
        (empty(), vec![repair(5, 5, 1)], NOTHING_AT_RISK),
        (empty(), vec![repair(5, 6, 1)], 1),
        (vec![], empty(), 0),
        (vec![repair(5, 5, 1)], empty(), 1),
        (vec![repair(0, 0, 0)], vec![repair(5, 6, 2)], 2),
        (vec![repair(5, 6, 2)], vec![repair(5, 6, 1)], 1),
    ] {
        assert_eq!(least([janitor("a", first), janitor("b", second)]), expected);
    }
    let stuck = pb::RegisterJanitor { stuck: true, ..janitor("a", vec![repair(0, 9, 1)]) };
    assert_eq!(least([stuck, janitor("b", empty())]), NOTHING_AT_RISK, "the other one has taken over");
}

#[test]
fn equally_urgent_disk_repairs_get_the_same_estimated_finish_time() {
    let disk = |about, least_redundancy, bytes_total, bytes_per_second| pb::JanitorTask {
        about,
        bytes_total,
        bytes_per_second,
        ..repair(0, 9, least_redundancy)
    };
    let without_room = pb::JanitorTask { state: "no room".into(), ..disk(5, 2, 9000, 0) };
    let tasks =
        vec![disk(1, 1, 300, 1), disk(2, 1, 100, 7), disk(3, 2, 500, 2), disk(4, 2, 100, 0), without_room];
    let tasks = heard([janitor("a", tasks.clone()), janitor("b", tasks)]).info(NOW).unwrap().tasks;
    let left = tasks.iter().map(|task| crate::repairs::left(task).map(|left| left.as_secs()));
    assert_eq!(left.collect::<Vec<_>>(), [Some(40), Some(40), Some(100), None, None]);
}

#[test]
fn shared_tasks_add_up_and_others_come_from_the_chosen_janitor() {
    let task = |kind: pb::JanitorTaskKind, spans_done, state: &str| pb::JanitorTask {
        kind: kind.into(),
        spans_done,
        spans_total: 256,
        state: state.into(),
        ..Default::default()
    };
    let lost = |state| pb::JanitorTask { spans_lost: 2, ..task(JanitorTaskRepair, 0, state) };
    let a =
        vec![repair(1, 10, 1), lost(""), task(JanitorTaskScrub, 200, "far"), task(JanitorTaskCollect, 1, "")];
    let waits = pb::JanitorTask { state: "waits".into(), ..repair(2, 20, 1) };
    let b = vec![waits, lost("old"), task(JanitorTaskScrub, 9, "behind"), task(JanitorTaskCollect, 7, "old")];
    let tasks = heard([janitor("a", a), janitor("b", b)]).info(NOW).unwrap().tasks;
    let shown: Vec<_> =
        tasks.iter().map(|task| (task.spans_done, task.spans_total, task.spans_lost, &*task.state)).collect();
    assert_eq!(
        shown,
        [
            (0, 512, 4, ""),
            (3, 30, 0, "b, 1 of 2 janitors: waits"),
            (9, 256, 0, "b, 1 of 2 janitors: behind"),
            (1, 256, 0, "")
        ]
    );
}

#[test]
fn an_error_in_spreading_is_shown_whichever_janitor_has_it() {
    let spread = |host, spans_total, state: &str| {
        let kind = JanitorTaskSpread.into();
        janitor(host, vec![pb::JanitorTask { kind, spans_total, state: state.into(), ..Default::default() }])
    };
    let others = [spread("b", 0, ""), spread("c", 8, "old count"), spread("d", 0, "no answer")];
    let janitors = heard([spread("a", 9, "2 exposed")].into_iter().chain(others));
    assert_eq!(janitors.info(NOW).unwrap().tasks[0].state, "2 exposed; d: no answer");
}

#[test]
fn directory_totals_are_only_as_current_as_the_slowest_janitor() {
    let report = |host, index, count, current_to| pb::RegisterJanitor {
        upkeep: Some(pb::JanitorUpkeep::default()),
        totals: Some(pb::TotalsProgress { share: Some(pb::JanitorShare { index, count }), current_to }),
        ..janitor(host, vec![])
    };
    let mut janitors = Janitors::default();
    for (case, heartbeat, expected) in [
        ("alone", report("a", 0, 1, 10), 10),
        ("another one joins", report("b", 0, 0, 90), 10),
        ("it has no share yet", report("a", 0, 2, 30), 10),
        ("only the chosen one's heartbeat counts", report("b", 1, 2, 20), 10),
        ("both have reported", report("a", 0, 2, 40), 20),
        ("a restart", report("a", 0, 2, 0), 20),
    ] {
        janitors.hear(&heartbeat, NOW);
        assert_eq!(janitors.info(NOW).unwrap().totals_current_to, expected, "{case}");
    }
}

fn with_upkeep(host: &str, tasks: Vec<pb::JanitorTask>) -> pb::RegisterJanitor {
    pb::RegisterJanitor { upkeep: Some(pb::JanitorUpkeep::default()), ..janitor(host, tasks) }
}

#[test]
fn janitors_of_0_3_0_get_no_maintenance_share() {
    let shares = |reports: [pb::RegisterJanitor; 3]| {
        let members = heard(reports).info(NOW).unwrap().members;
        members
            .iter()
            .map(|member| member.upkeep_share.map(|share| (share.index, share.count)))
            .collect::<Vec<_>>()
    };
    let old = |host| janitor(host, vec![]);
    let new = |host| with_upkeep(host, vec![]);
    assert_eq!(shares([new("a"), old("b"), new("c")]), [Some((0, 2)), None, Some((1, 2))]);
    assert_eq!(shares([old("a"), new("b"), new("c")]), [None; 3], "the chosen one does all of it");
}

#[test]
fn erased_block_counts_are_summed_over_all_janitors() {
    let erases = |host| {
        let task = pb::JanitorTask { kind: JanitorTaskGarbage.into(), spans_done: 5, ..Default::default() };
        with_upkeep(host, vec![task])
    };
    assert_eq!(heard([erases("a"), erases("b")]).info(NOW).unwrap().tasks[0].spans_done, 10);
}

#[test]
fn collection_adds_up_and_is_paused_only_when_all_janitors_are() {
    let collects = |host, seconds_late: u64, paused, state: &str| {
        let task = pb::JanitorTask {
            kind: JanitorTaskCollect.into(),
            spans_done: 5,
            files_pinned: 2,
            snapshots_missing: seconds_late,
            seconds_late,
            falls_behind: seconds_late > 600,
            paused,
            state: state.into(),
            ..Default::default()
        };
        with_upkeep(host, vec![task])
    };
    let merged = |reports: [pb::RegisterJanitor; 2]| heard(reports).info(NOW).unwrap().tasks.remove(0);
    let task = merged([collects("a", 1, true, "paused"), collects("b", 700, false, "waits")]);
    assert_eq!(
        (task.spans_done, task.files_pinned, task.seconds_late, task.snapshots_missing),
        (10, 4, 700, 1)
    );
    assert_eq!((task.falls_behind, task.paused, &*task.state), (true, false, "b: waits"));
    assert!(!merged([collects("a", 0, true, "paused"), with_upkeep("b", vec![])]).paused);
    let task = merged([collects("a", 0, true, "paused"), collects("b", 0, true, "paused")]);
    assert_eq!((task.paused, &*task.state), (true, "paused"));
}
