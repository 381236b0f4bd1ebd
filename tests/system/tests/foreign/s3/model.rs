//! Model test that runs random steps through every interface, as several users, in buckets with every
//! setting. These rules are checked after each step:
//!
//! 1. A version keeps its key, id, time and bytes, and a point-in-time restore reproduces each earlier tree.
//! 2. A locked version still exists, with its metadata.
//! 3. A command that brings files under `expire` or a share link reports it, and lifecycle rules keep their
//!    prefixes.
//! 4. History shows no file to a user who cannot read it now.
//! 5. The quota counts what the tree contains, and has not refused a rollback or move that fits.

mod cases;
mod ledger;
mod rules;
mod verbs;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use eggs_client::Client;
use eggs_proto::settings::Setting;
use eggs_testkit::{BucketServer, Software};
use eggs_tests::{
    MountedDirectory, Outcome, Process, TOO_LONG, Up, binary, bytes, reserve_port, rng, rounds, run, runtime,
    scratch, shrink, until, until_hard_links_are_allowed, write_private,
};
use rand::prelude::*;

use self::ledger::{Ledger, Version};
use self::verbs::{VERBS, Verb};
use super::{Key, QUICK, beside};

const STEPS: usize = 50;
const USERS: [&str; 4] = ["admin", "admin", "writer", "member"];
const DIRECTORIES: [&str; 5] = ["a", "b", "d", "a/c", "b/c"];
const FILES: [&str; 6] = ["f", "g", "a/f", "a/g", "b/f", "a/c/f"];
/// File size of the first step. Each later step's contents are one byte longer.
const FILE_BYTES: u64 = 40_000;
const QUOTA_BYTES: u64 = 3 * FILE_BYTES + 1000;

/// One random step. A step chooses among the files that exist when it runs, so it stays meaningful when other
/// steps are removed.
#[derive(Debug, Clone, Copy)]
struct Step {
    size: u64,
    seed: u64,
}

/// The concrete operation that a step has chosen.
struct Action {
    verb: Verb,
    user: &'static str,
    line: &'static str,
    a: String,
    b: String,
    id: String,
    at: u64,
}

impl Action {
    fn names(&self, version: &Version) -> bool {
        version.path == self.a && version.id == self.id
    }
}

struct ModelCluster {
    up: Up,
    s3: String,
    keys: BTreeMap<&'static str, Key>,
    client: Client,
    runtime: tokio::runtime::Runtime,
    exports: BucketServer,
    folder: tempfile::TempDir,
}

/// One sequence of steps, in buckets of its own.
struct ModelRound<'a> {
    world: &'a ModelCluster,
    site: String,
    team: String,
    vault: String,
    plain: String,
    ledger: Ledger,
    mount: MountedDirectory,
}

impl ModelCluster {
    /// Starts the cluster, passing the options to `up`.
    fn start(options: &[&str]) -> ModelCluster {
        let folder = scratch();
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let exports = BucketServer::start(Software::Minio, &folder.path().join("server"));
        let s3 = reserve_port().to_string();
        let data = folder.path().join("data");
        let mut command = Up::command(&data, &["--s3", &s3]);
        command
            .args(options)
            .args(QUICK)
            .env("EGGS_TEST_GRACE_SECONDS", "10")
            .envs(exports.variables(exports.address()));
        let up = Up::ready(Process::spawn("up", &mut command), &data);
        let runtime = runtime();
        let client = runtime.block_on(up.client());
        until_hard_links_are_allowed(&up);
        let ctl = up.ctl();
        // Old contents of hard links follow the longest `keep` of the cluster.
        drop(ctl.run(["policy", "set", "--now", "/", "keep=0s"]).code(0));
        let keys = [("admin", "admin"), ("writer", "writer"), ("member", "none")].map(|(user, role)| {
            write_private(&folder.path().join(user), &ctl.add_user(user, role));
            (user, Key::add(&ctl, user))
        });
        ModelCluster { up, s3, keys: keys.into(), client, runtime, exports, folder }
    }

    /// Runs the steps in a new round. On failure, the error includes the command lines that were run.
    fn play(&self, number: u32, steps: &[Step]) -> Result<(), String> {
        let mut round = ModelRound::begin(self, number);
        let mut lines = Vec::new();
        let played = steps.iter().try_for_each(|step| {
            let action = round.choose(step.seed);
            let Action { user, line, a, b, id, at, .. } = &action;
            fs::write(self.folder.path().join("new"), bytes(step.size as usize, step.size)).unwrap();
            let above = if line.contains("$b") { "above $b || true; " } else { "" };
            let outcome = round.shell(user, &format!("a={a} b={b} id={id} at={at}; {above}{line}"));
            let line =
                line.replace("$at", &at.to_string()).replace("$a", a).replace("$b", b).replace("$id", id);
            lines.push(format!(
                "{user}, {} bytes, {a}: {line} => {:?} {}",
                step.size,
                outcome.code,
                outcome.stderr.trim()
            ));
            round.check(&action, &outcome)
        });
        let played = played.and_then(|()| round.collect().check_at_last());
        round.end();
        println!("{}\n", lines.join("\n"));
        played.map_err(|why| format!("{}\n{why}", lines.join("\n")))
    }
}

impl<'a> ModelRound<'a> {
    fn begin(world: &'a ModelCluster, number: u32) -> ModelRound<'a> {
        let [site, team, vault, plain] =
            ["site", "team", "vault", "plain"].map(|name| format!("{name}{number:03}"));
        let mountpoint = world.folder.path().join("mount");
        let mount =
            MountedDirectory::start(world.up.address(), &mountpoint, &["--allow-other", "--meta-ttl", "0"]);
        let mut round = ModelRound { world, site, team, vault, plain, ledger: Ledger::default(), mount };
        let settings = Setting::ALL.map(verbs::setting).join("; ");
        let script = format!(
            "E mkdir -p /$SITE /$TEAM/b /$VAULT /$PLAIN; {settings}; for top in $SITE $TEAM $VAULT $PLAIN; do stage $top; done"
        );
        fs::write(world.folder.path().join("new"), bytes(9, 9)).unwrap();
        drop(round.shell("admin", &script).code(0));
        until("the gateway knows the grant", TOO_LONG, || {
            (round.shell("member", "s3 $TEAM").code == Some(0)).then_some(())
        });
        round.ledger.versions.extend(round.versions(1000).unwrap().into_iter().map(|(version, _)| version));
        round.ledger.had.extend(round.tree());
        round
    }

    /// Cleans up, because the numbers of grants per user and of exports per cluster are limited.
    fn end(self) {
        self.shell(
            "admin",
            "E revoke member /$TEAM; with_secret export rm $EXPORTED; E revoke writer /$TEAM/b",
        );
        self.mount.stop();
    }

    fn buckets(&self) -> [&str; 4] {
        [&self.site, &self.team, &self.vault, &self.plain]
    }

    fn shell(&self, user: &str, script: &str) -> Outcome {
        let ModelCluster { up, s3, keys, exports, folder, .. } = self.world;
        let mut shell = Command::new("sh");
        shell.arg("-ec").arg(format!(". \"$0\"; {script}")).arg(beside("model/doors.sh"));
        shell
            .current_dir(folder.path())
            .env("HOME", folder.path())
            .env("EGGSCTL", binary("eggsctl"))
            .env("M", self.mount.path());
        shell.env("EGGS_LOGIN_FILE", folder.path().join(user)).envs(exports.variables(exports.address()));
        shell.envs(["SITE", "TEAM", "VAULT", "PLAIN"].into_iter().zip(self.buckets())).envs([
            ("KEY", format!("{}:{}", keys[user].id, keys[user].secret)),
            ("GATEWAY", s3.clone()),
            ("DASHBOARD", up.address().to_string()),
            ("EXPORTED", exports.url(&self.team)),
            ("STAGING", format!("{}/staging", self.plain)),
            ("QUOTA", QUOTA_BYTES.to_string()),
            ("OTHER", "1003".to_owned()),
            ("new", "new".to_owned()),
        ]);
        run(&mut shell, b"", TOO_LONG)
    }

    fn choose(&self, seed: u64) -> Action {
        let rng = &mut rand_chacha::ChaCha8Rng::seed_from_u64(seed);
        let &(verb, _, lines) = VERBS.choose_weighted(rng, |(_, weight, _)| *weight).unwrap();
        let line = *lines.choose(rng).unwrap();
        let buckets = [self.buckets().as_slice(), &[&self.site, &self.site, &self.team]].concat();
        let mut bucket = *buckets.choose(rng).unwrap();
        let names = if verb.is_about_trees() { &DIRECTORIES[..] } else { &FILES[..] };
        let mut a = format!("{bucket}/{}", names.choose(rng).unwrap());
        let versions = self.ledger.versions.iter().filter(|version| match verb {
            Verb::Lock => version.path.starts_with(&self.vault) && version.size.is_some(),
            Verb::Undelete | Verb::UndeleteTree => version.size.is_none(),
            _ => true,
        });
        let version = versions.choose(rng);
        let living = self
            .ledger
            .moments
            .last()
            .and_then(|last| last.tree.keys().filter(|path| path.starts_with(bucket)).choose(rng));
        let known = match verb {
            Verb::Drop | Verb::Lock | Verb::Undelete | Verb::UndeleteTree | Verb::Purge => {
                version.map(|version| &version.path)
            }
            Verb::Write => living.filter(|_| rng.random_bool(0.5)),
            _ => living,
        };
        let known =
            known.map(|path| if verb.is_about_trees() { path.rsplit_once('/').unwrap().0 } else { path });
        if let Some((top, _)) = known.and_then(|path| path.split_once('/')) {
            known.unwrap().clone_into(&mut a);
            bucket = top;
        }
        let user =
            USERS.into_iter().filter(|&user| user != "member" || bucket == self.team).choose(rng).unwrap();
        let other = if rng.random_bool(0.7) { bucket } else { buckets.choose(rng).unwrap() };
        let b = format!("{other}/{}", names.choose(rng).unwrap());
        let id = version.map_or("null", |version| &version.id).to_owned();
        let at = self.ledger.moments.choose(rng).map_or(self.world.client.now(), |moment| moment.at).0;
        Action { verb, user, line, a, b, id, at }
    }

    /// Waits until the collector has processed everything deleted so far.
    fn collect(&mut self) -> &mut Self {
        drop(
            self.shell("admin", "E policy set --now /$TEAM keep=0s; E ln -s f /$SITE/last; E rm /$SITE/last")
                .code(0),
        );
        let is_collected = || !self.shell("admin", "E ls --deleted /$SITE").text().contains("last");
        until("the collector has come", TOO_LONG, || is_collected().then_some(()));
        drop(self.shell("admin", "E gc run /").code(0));
        self
    }
}

#[test]
fn versions_locks_and_permissions_hold_through_every_interface() {
    let world = ModelCluster::start(&[]);
    let mut random = rng("steps");
    let mut numbers = 0..;
    let mut play = |steps: &[Step]| world.play(numbers.next().unwrap(), steps);
    for _ in 0..rounds(1) {
        let steps =
            (FILE_BYTES..).take(STEPS).map(|size| Step { size, seed: random.random() }).collect::<Vec<_>>();
        let Err(mut failure) = play(&steps) else { continue };
        println!("before shrinking: {failure}\n");
        shrink(steps, |fewer| play(fewer).map_err(|shorter| failure = shorter).is_err());
        panic!("{failure}");
    }
    world.up.ctl().assert_clean();
}
