//! Tests of `run`, `replay` and the demos. With `EGGS_TEST_ROUNDS=200`, the correct script of each rule must
//! pass that many seeds.

use std::fs;
use std::path::Path;

use eggs_tests::{Outcome, Process, TOO_LONG, binary, checkout, rounds, run, seed, until};
use rustix::process::Signal;

use super::{ChaosFixture, LATE, assert_has, finish, read};

/// Runs `chaos WORDS -- sh -c SCRIPT`. In the script, `$a` and `$b` are the mounts.
fn with_script(scene: &ChaosFixture, words: &str, script: &str) -> Outcome {
    let script = format!("a=$CHAOS_MOUNT_1 b=$CHAOS_MOUNT_2; {script}");
    finish(scene.command(words).args(["--", "sh", "-ec", &script]))
}

fn trace_in(said: &str) -> &str {
    said.lines().find_map(|line| line.strip_prefix("eggsctl chaos replay ")?.split(' ').next()).unwrap()
}

/// Checks that a rule's incorrect script fails for `reason` within 20 seeds, and that its correct script
/// passes.
fn check_rule(rule: &str, knobs: &str, reason: &str) {
    let scene = ChaosFixture::new();
    let hunt = |options: &str, which: &str| {
        let mut command = scene.command(&format!("run --seed {} {knobs} {options} -- sh", seed()));
        run(
            command.arg(checkout().join("tests/system/tests/root/chaos/rules.sh")).args([rule, which]),
            b"",
            rounds(1) * TOO_LONG,
        )
    };
    assert_has(&hunt("--seeds 20 --no-shrink", "wrong").code(1).text(), reason);
    assert_has(&hunt(&format!("--seeds {}", rounds(1)), "right").code(0).text(), "nothing found");
}

macro_rules! rules {
    ($($rule:ident: $knobs:literal, $reason:literal;)*) => {
        mod rule {
            $(#[test] fn $rule() { super::check_rule(stringify!($rule), $knobs, $reason); })*
        }
    };
}

rules! {
    write_delay: "--meta-ttl 0 --rename-delay 0", "(delayed for";
    rename_delay: "--meta-ttl 0 --write-delay 0", "lookup g: ENOENT, but a made it";
    meta_ttl: "--write-delay 0 --rename-delay 0", "(listing cached for";
    drop_prob: "--drop-prob 0.2", "EIO without effect";
    close: "--preset nfs", "(not closed or synced yet)";
    open: "--preset nfs", "(contents cached for";
    attributes: "--preset nfs", "size 4 instead of 7";
    directories: "--preset nfs", "lookup current: the former file";
    missing_names: "--preset nfs", "(missing name cached for";
    estale: "--preset nfs", "ESTALE: a removed it";
    silly_rename: "--preset nfs", "stays as .nfs";
    appends: "--preset nfs", "appended at";
    write_errors: "--preset nfs --fail write:*:ENOSPC:0.3", "its error is reported at the next close";
    locks: "--preset nfs", "(contents cached for";
    nocto: "--preset nfs-nocto", "cached for";
    nolock: "--preset nfs-nolock", "(locks are per client)";
    soft: "--preset nfs-soft", "the soft mount timed out";
}

#[test]
fn failing_run_is_minimized_saved_and_replayed() {
    let scene = ChaosFixture::new();
    fs::write(scene.directory("first").join("needed"), "former").unwrap();
    let script = r#"
        for n in 1 2 3; do t=$(mktemp -p "$a"); [ -e "$b/${t##*/}" ] || :; done
        echo new >"$a/needed"
        read -r line <"$b/needed" || :
        echo "b reads $line"
        [ "$line" = new ]"#;
    let said = with_script(&scene, &format!("run --from first {LATE}"), script).code(1).text();
    let answers: Vec<&str> = said.lines().filter(|line| line.starts_with("  b: ")).collect();
    assert!(matches!(answers[..], [one] if one.starts_with("  b: read needed: ")), "{said}");
    for part in ["  | b reads former", "shrinking 4 ", "because of:", "5 of 5 replays failed"] {
        assert_has(&said, part);
    }
    let trace = trace_in(&said);
    assert_eq!(read(Path::new(trace).with_file_name("backing/needed")), "new\n");
    assert_eq!(read(scene.path("first/needed")), "former");

    let replayed = with_script(&scene, &format!("replay {trace}"), script).code(1);
    assert_has(&replayed.text(), "b reads former");
    assert_has(&replayed.stderr, "b: read needed: ");
    let other = with_script(&scene, &format!("replay {trace}"), r#"mkdir "$b/d""#).code(0);
    assert_has(&other.stderr, "is `b: lookup d`, but the trace has `a: ");
    assert_has(
        &scene.chaos(&format!("replay {trace} -- true")).code(0).text(),
        "exited before the end of the trace",
    );
    assert!(!scene.has_mounts());
}

#[test]
fn replay_reproduces_recorded_order_and_timing() {
    let mut scene = ChaosFixture::new();
    let [a, b] = ["a", "b"].map(|client| scene.mount(client, "--trace trace --meta-ttl 0 --rename-delay 1h"));
    fs::create_dir(b.join("lock")).unwrap();
    fs::create_dir(a.join("lock")).unwrap_err();
    fs::create_dir(b.join("late")).unwrap();
    assert!((0..3).all(|_| !a.join("late").exists()));
    scene.chaos("settle m/a").ok();
    assert!(a.join("late").exists());
    scene.chaos("umount --mount-base m").ok();
    // Space the requests a minute apart, so that the replay waits even for the slowest machine. A two-hour
    // gap replaces the `settle`.
    let mut minutes = 0_u64;
    let stretch = |line: &str| {
        let mut line: serde_json::Value = serde_json::from_str(line).unwrap();
        minutes += if line["is"] == "settle" { 120 } else { 1 };
        if let Some(time) = line.get_mut("time_us") {
            *time = (minutes * 60_000_000).into();
        }
        line.to_string() + "\n"
    };
    fs::write(scene.path("trace"), read(scene.path("trace")).lines().map(stretch).collect::<String>())
        .unwrap();
    // If the trace were ignored, client `a` would win and would poll far more often. Perl is used because it
    // makes only the calls written here.
    let script = r#"
        perl -e 'print "a loses\n" unless mkdir "$ARGV[0]/lock"; $n++ until -e "$ARGV[0]/late"; print $n + 1, " looks\n"' "$a" &
        perl -e 'select undef, undef, undef, 0.1; mkdir "$ARGV[0]/$_" for "lock", "late"' "$b"
        wait"#;
    let said = with_script(&scene, "replay trace", script).code(0).text();
    assert_eq!(said, "a loses\n4 looks\nthe command passed, in the order of the trace\n");
}

#[test]
fn each_mount_runs_the_command() {
    let scene = ChaosFixture::new();
    let script = format!(
        r#"[ "$(pwd -P)" = "$CHAOS_MOUNT" ]; echo "$CHAOS_SEED $CHAOS_CLIENT" >>{}"#,
        scene.path("ran").display()
    );
    with_script(&scene, "run --each --clients 3 --seeds 2 --seed 7", &script)
        .code(0)
        .says(&["warning", "no reply was stale"]);
    let ran = read(scene.path("ran"));
    let mut ran: Vec<&str> = ran.lines().skip(3).collect();
    ran.sort_unstable();
    assert_eq!(ran, ["7 1", "7 2", "7 3", "8 1", "8 2", "8 3"]);
    assert_eq!(fs::read_dir(scene.path("")).unwrap().count(), 2, "nothing is kept");
}

#[test]
fn errors_other_than_findings_use_a_different_exit_code() {
    let scene = ChaosFixture::new();
    let broken = with_script(&scene, "run", "echo always; exit 3").code(2).stderr;
    assert_has(&broken, "  | always\neggsctl: chaos: the command failed with exit code 3 on a plain mirror");
    assert_has(
        &with_script(&scene, "run --timeout 200ms", r#"cd "$a"; sleep 600"#).code(2).stderr,
        "did not finish within 200ms",
    );
    fs::write(scene.path("text"), "no trace\n").unwrap();
    for (words, reason) in [
        ("run -- ./missing", "./missing: no such file"),
        ("run --from missing -- true", "missing: no such file"),
        ("run --from . -- true", "--work-dir"),
        ("run --clients 0 -- true", "--clients"),
        ("run --seeds 0 -- true", "at least 1"),
        ("replay text -- true", "line 1 is not a valid trace line"),
        ("replay /dev/null -- true", "mounts"),
    ] {
        assert_has(&scene.chaos(words).code(2).stderr, reason);
    }
    assert!(!scene.has_mounts());
}

#[test]
fn interrupted_run_leaves_no_mounts_after_cleanup() {
    let scene = ChaosFixture::new();
    for signal in [Signal::INT, Signal::HUP, Signal::KILL] {
        // The tests may run under `nohup`.
        let mut command = std::process::Command::new("env");
        command.arg("--default-signal=HUP").arg(binary("eggsctl"));
        scene.prepare(command.args(["chaos", "run", "--each", "--", "sh", "-c"]));
        let mut hunt =
            Process::spawn("run", command.arg(r#": >"$TMPDIR/began"; while ls; do sleep 0.1; done"#));
        until("it has begun", TOO_LONG, || scene.path("began").exists().then_some(()));
        hunt.signal(signal);
        assert_eq!(
            (hunt.wait(TOO_LONG).code(), scene.has_mounts()),
            if signal == Signal::KILL { (None, true) } else { (Some(130), false) }
        );
        fs::remove_file(scene.path("began")).unwrap();
    }
    scene.chaos("umount --mount-base .").ok();
    assert!(!scene.has_mounts());
}

#[test]
fn the_last_mount_of_a_run_is_unmounted_without_a_wait() {
    let scene = ChaosFixture::new();
    let script = format!(r#"'{}' chaos umount --mount "$a""#, binary("eggsctl").display());
    assert_has(&with_script(&scene, "run --clients 1 --seeds 1", &script).code(0).text(), "nothing found");
}

#[test]
fn the_demos_show_their_races() {
    let scene = ChaosFixture::new();
    let race = finish(scene.command("demo race").env("LOG_DIR", "logs")).ok().text();
    assert_has(&race, "<- stale");
    assert_eq!(race.lines().last().unwrap().matches("final=two").count(), 3, "{race}");
    assert_has(&scene.log("b"), "but a ");
    let venv = scene.chaos("demo venv").ok().text();
    assert!(venv.contains("It broke") && venv.ends_with("It held.\n"), "{venv}");
}
