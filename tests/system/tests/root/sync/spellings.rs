//! Tests for copies onto exFAT, which treats several spellings as one name.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, FileTimes};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use eggs_client::{Client, CreateOptions, Replace};
use eggs_tests::{Ctl, FileSystem, LoopDrive, Up, rng, rounds, runtime, scratch};
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand_chacha::ChaCha8Rng;

use super::{Mount, counts, sync};

const COLLIDES: &str = "cannot tell this name from";

/// Files that the source has throughout a busy copy. They are not part of the model.
const UNMOVED: [&str; 2] = ["unmoved", "still/unmoved"];

/// Groups of spellings that exFAT treats as one name. Other file systems also merge some of the groups.
const SPELLINGS: [&[&str]; 10] = [
    &["Holiday", "holiday", "HOLIDAY"],
    &["holiday.", "Holiday."],
    &["holiday ", "HOLIDAY "],
    &["caf\u{e9}", "CAF\u{c9}"],
    &["cafe\u{301}", "Cafe\u{301}"],
    &["\u{3c3}", "\u{3c2}", "\u{3a3}"],
    &["stra\u{df}e", "STRA\u{df}E"],
    &["strasse", "STRASSE"],
    &["-a b.TXT", "-A B.txt"],
    &["\u{65e5}\u{672c}"],
];

/// Maps relative paths to the numbers that files contain, or to `None` for directories. Each version of a
/// file has its own number. All have the same size, and on exFAT many have the same time.
type Tree = BTreeMap<PathBuf, Option<u64>>;

fn mount_exfat(at: &Path) -> Mount {
    let script = r#"mkdir "$1" && truncate -s 64M "$1.img" && mkfs.exfat "$1.img" &&
        device=$(losetup --find --show "$1.img") || exit
        trap 'losetup --detach "$device"' EXIT
        mount.exfat-fuse "$device" "$1""#;
    let output = Command::new("sh").args(["-c", script, "sh"]).arg(at).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    Mount(at.to_owned())
}

fn read_tree(top: &Path) -> Tree {
    let mut tree = Tree::new();
    let mut pending = Vec::from_iter(top.exists().then(PathBuf::new));
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(top.join(&directory)).unwrap() {
            let path = directory.join(entry.unwrap().file_name());
            if top.join(&path).is_dir() {
                pending.push(path.clone());
                tree.insert(path, None);
            } else {
                let number = fs::read_to_string(top.join(&path)).unwrap().parse().unwrap_or(0);
                tree.insert(path, Some(number));
            }
        }
    }
    tree
}

fn tree(entries: &[(&str, Option<u64>)]) -> Tree {
    entries.iter().map(|&(path, number)| (path.into(), number)).collect()
}

fn contents(number: u64) -> String {
    format!("{number:08}")
}

fn put(ctl: &Ctl, path: &str, number: u64) {
    ctl.run_with(["put", "-", path], contents(number).as_bytes()).ok();
}

#[test]
fn exfat_copy_follows_renames_and_reports_collisions() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let usb = mount_exfat(&folder.path().join("usb"));
    let copy = |name: &str| read_tree(&usb.0.join(name));
    let run = |words: &str| ctl.run(words.split(' '));
    ctl.ok("mkdir -p /p/Holiday");
    put(&ctl, "/p/Holiday/Photo", 1);
    put(&ctl, "/p/Notes", 2);
    sync(&ctl, "--delete eggs:/p usb/p");
    ctl.ok("get -rn /p usb/got");

    ctl.ok("mv /p/Holiday /p/holiday");
    ctl.ok("mv /p/holiday/Photo /p/holiday/photo");
    let plan = ctl.ok("sync --delete --dry-run eggs:/p usb/p").text();
    assert!(plan.contains("~ holiday/\n~ holiday/photo\n0 files") && !plan.contains("- "), "{plan}");
    assert_eq!(counts(&sync(&ctl, "--delete eggs:/p usb/p")), [0, 2, 0, 0]);
    drop(run("get -r /p usb/got").code(0));
    let renamed = tree(&[("Notes", Some(2)), ("holiday", None), ("holiday/photo", Some(1))]);
    assert_eq!(copy("p"), renamed);
    assert_eq!(copy("got"), renamed);

    // The name that has a copy keeps it, although the new name comes first.
    put(&ctl, "/p/NOTES", 3);
    for words in ["sync -n eggs:/p usb/p", "sync --delete eggs:/p usb/p", "get -r /p usb/p"] {
        let said = run(words).code(1).stderr;
        assert!(said.contains(&format!("NOTES: not copied: the destination {COLLIDES} 'Notes'")), "{said}");
        assert_eq!(copy("p"), renamed, "{words}");
    }
    ctl.refused("get /p/NOTES /p/Notes usb", &[COLLIDES]);
    assert_eq!(fs::read_to_string(usb.0.join("NOTES")).unwrap(), contents(3));
    // A source that is not copied does not rename a local file.
    ctl.refused("get /typo/notes /p/holiday/photo usb", &["/typo/notes"]);
    assert!(read_tree(&usb.0).contains_key(Path::new("NOTES")));
    put(&ctl, "/p/holiday/Notes", 4);
    ctl.refused("get /p/Notes /p/holiday/Notes .", &["/p/Notes has the same name"]);
    ctl.ok("rm /p/Notes /p/holiday/Notes");

    // An excluded name is protected, whether it has the source's spelling or the destination's.
    ctl.refused("sync --exclude Notes eggs:/p usb/p", &[COLLIDES]);
    sync(&ctl, "--delete --exclude NOTES eggs:/p usb/p");
    assert_eq!(copy("p"), renamed);

    ctl.ok("rm -r /p/holiday /p/NOTES");
    ctl.ok("mkdir /p/notes");
    put(&ctl, "/p/HOLIDAY", 5);
    sync(&ctl, "--delete eggs:/p usb/p");
    assert_eq!(copy("p"), tree(&[("HOLIDAY", Some(5)), ("notes", None)]));

    put(&ctl, "/p/12:30", 6);
    ctl.refused("sync eggs:/p usb/p", &["12:30", "does not accept this name"]);

    // These names are on different pages of the source's listing.
    let wide = folder.path().join("wide");
    let fillers = (0..eggs_proto::limits::PAGE_ENTRIES_MAX).map(|number| format!("a{number}.skip"));
    ["Y", "y"].into_iter().for_each(|name| fs::create_dir_all(wide.join(name)).unwrap());
    fillers.chain(["Z".into(), "z".into()]).for_each(|name| fs::write(wide.join(name), "").unwrap());
    ctl.ok("put -r wide /wide");
    for words in ["sync -n --exclude *.skip eggs:/wide usb/wide", "sync --exclude *.skip eggs:/wide usb/wide"]
    {
        assert_eq!(run(words).code(1).stderr.matches(COLLIDES).count(), 2, "{words}");
    }
    assert_eq!(copy("wide"), tree(&[("Y", None), ("Z", Some(0))]));

    check_files_with_equal_sizes_and_times(&ctl, folder.path());
    up.stop();
}

/// Syncs files that size and time cannot tell apart on the exFAT drive `usb` in `folder`.
fn check_files_with_equal_sizes_and_times(ctl: &Ctl, folder: &Path) {
    let write = |path: &Path, number: u64, time: Duration| {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents(number)).unwrap();
        let times = FileTimes::new().set_modified(UNIX_EPOCH + time).set_accessed(UNIX_EPOCH + time);
        File::open(path).unwrap().set_times(times).unwrap();
    };
    let source = folder.join("twins");
    let copy = folder.join("usb/twins");
    let time = Duration::from_secs(1_600_000_000);
    for (number, name) in (1..).zip(["\u{c9}", "\u{e9}", "Dir/deep/f", "dir/deep/f"]) {
        write(&source.join(name), number, time);
    }
    write(&source.join("edited"), 5, time + Duration::from_millis(100));
    write(&source.join("old"), 6, Duration::ZERO);
    sync(ctl, "twins eggs:/twins");
    let said = ctl.run(["sync", "eggs:/twins", "usb/twins"]).code(1).stderr;
    assert!(said.contains(&format!("{COLLIDES} '\u{c9}', because it ignores differences in case")), "{said}");
    // The drive shows the first day of 1980 for older files, but only once it has been mounted again.
    write(&copy.join("old"), 6, Duration::from_secs(315_532_800));

    ctl.ok("rm -r /twins/\u{c9} /twins/Dir");
    write(&source.join("edited"), 7, time + Duration::from_millis(900));
    sync(ctl, "--exclude * --include edited twins eggs:/twins");
    let plan = || {
        let plan = ctl.ok("sync --dry-run eggs:/twins usb/twins").text();
        let mut changed: Vec<_> = plan.lines().filter_map(|line| line.strip_prefix("~ ")).collect();
        changed.sort_unstable();
        changed.join(" ")
    };
    assert_eq!(plan(), "dir/ dir/deep/f edited \u{e9}");
    assert_eq!(counts(&sync(ctl, "eggs:/twins usb/twins")), [3, 1, 0, 0]);
    let expected = [
        ("\u{e9}", Some(2)),
        ("dir", None),
        ("dir/deep", None),
        ("dir/deep/f", Some(4)),
        ("edited", Some(7)),
        ("old", Some(6)),
    ];
    assert_eq!(read_tree(&copy), tree(&expected));
    assert_eq!(plan(), "");

    // The directory `old` stays for the excluded `OLD`, so the file cannot be copied.
    fs::remove_file(copy.join("old")).unwrap();
    fs::create_dir(copy.join("old")).unwrap();
    ctl.ok("mkdir /twins/OLD");
    let said = ctl.run("sync --delete --exclude OLD eggs:/twins usb/twins".split(' ')).code(1).stderr;
    assert!(said.contains("twins/old: "), "{said}");

    std::os::unix::fs::symlink("old", source.join("link")).unwrap();
    sync(ctl, "--exclude * --include link twins eggs:/links");
    ctl.refused("sync eggs:/links usb/links", &["link: not copied", "does not accept symbolic links"]);
}

/// The directory `/p` in the cluster, and its model.
struct Source {
    client: Client,
    tree: Tree,
    last_number: u64,
}

fn in_cluster(path: &Path) -> String {
    format!("/p/{}", path.display())
}

fn spellings_of(path: &Path) -> &'static [&'static str] {
    SPELLINGS.iter().find(|group| group.iter().any(|name| path.ends_with(name))).unwrap()
}

impl Source {
    /// Returns the entries that exFAT cannot tell from an earlier entry of their directory.
    fn colliding(&self) -> Vec<PathBuf> {
        let mut seen = BTreeSet::new();
        self.tree.keys().filter(|path| !seen.insert((path.parent(), spellings_of(path)))).cloned().collect()
    }

    /// Returns whether exFAT would treat `path` as an entry of the source other than `moving`.
    fn is_taken(&self, path: &Path, moving: &Path) -> bool {
        let others = spellings_of(path).iter().map(|name| path.with_file_name(name));
        others.filter(|other| other != moving).any(|other| self.tree.contains_key(&other))
    }

    fn random_path(&self, random: &mut ChaCha8Rng) -> PathBuf {
        let directories =
            self.tree.iter().filter(|(_, number)| number.is_none()).map(|(path, _)| path.clone());
        let directory = directories.chain([PathBuf::new()]).choose(random).unwrap();
        directory.join(SPELLINGS.choose(random).unwrap().choose(random).unwrap())
    }

    fn random_spelling(&self, random: &mut ChaCha8Rng) -> Option<(PathBuf, PathBuf)> {
        let path = self.tree.keys().choose(random)?;
        Some((path.clone(), path.with_file_name(spellings_of(path).choose(random)?)))
    }

    /// Creates a file or a directory, unless the name is in use.
    async fn create(&mut self, path: PathBuf, random: &mut ChaCha8Rng) {
        if self.tree.contains_key(&path) {
            return;
        }
        if random.random_bool(0.3) {
            self.client.mkdir(in_cluster(&path), None).await.unwrap();
            self.tree.insert(path, None);
        } else {
            self.write(path).await;
        }
    }

    async fn write(&mut self, path: PathBuf) {
        self.last_number += 1;
        let contents = contents(self.last_number).into();
        self.client.put_bytes(in_cluster(&path), contents, &CreateOptions::default()).await.unwrap();
        self.tree.insert(path, Some(self.last_number));
    }

    async fn remove(&mut self, top: &Path) {
        let removed: Vec<_> = self.tree.extract_if(.., |path, _| path.starts_with(top)).collect();
        for (path, number) in removed.into_iter().rev() {
            match number {
                Some(_) => self.client.unlink(in_cluster(&path)).await.map(drop).unwrap(),
                None => self.client.rmdir(in_cluster(&path)).await.map(drop).unwrap(),
            }
        }
    }

    /// Moves an entry or changes its spelling, unless that would cause a collision.
    async fn rename(&mut self, random: &mut ChaCha8Rng) {
        let Some((from, respelled)) = self.random_spelling(random) else { return };
        let to = if random.random() { respelled } else { self.random_path(random) };
        if to.starts_with(&from) || self.is_taken(&to, &from) {
            return;
        }
        self.client.rename(in_cluster(&from), in_cluster(&to), Replace::Refuse).await.unwrap();
        let moved: Vec<_> = self.tree.extract_if(.., |path, _| path.starts_with(&from)).collect();
        for (path, number) in moved {
            self.tree.insert(to.iter().chain(path.strip_prefix(&from).unwrap()).collect(), number);
        }
    }

    async fn change(&mut self, random: &mut ChaCha8Rng) {
        for _ in 0..8 {
            self.create(self.random_path(random), random).await;
            self.rename(random).await;
        }
        let files = self.tree.iter().filter(|(_, number)| number.is_some()).map(|(path, _)| path.clone());
        if let Some(edited) = files.choose(random) {
            self.remove(&edited).await;
            self.write(edited).await;
        }
        // Replace an entry by one with another spelling, and perhaps of another kind.
        if let Some((old, new)) = self.random_spelling(random) {
            self.remove(&old).await;
            self.create(new, random).await;
        }
        if random.random_bool(0.3) {
            if let Some((_, twin)) = self.random_spelling(random) {
                self.create(twin, random).await;
            }
        } else {
            for path in self.colliding() {
                self.remove(&path).await;
            }
        }
    }
}

/// Copies a source that does not change. `left_out` are the entries that the drive cannot store.
fn check_quiet_copy(ctl: &Ctl, drive: &Path, round: u32, source: &Tree, left_out: &[PathBuf]) {
    let code = i32::from(!left_out.is_empty());
    let run = |words: &str, copy: &Path| ctl.with(words, &[copy.as_os_str()]).code(code);
    let mut expected = source.clone();
    expected.retain(|path, _| !left_out.iter().any(|top| path.starts_with(top)));

    let fresh = drive.join(format!("quiet-{round}"));
    run("sync --dry-run eggs:/p", &fresh);
    run("get -r /p", &fresh);
    assert_eq!(read_tree(&fresh), expected);

    let copy = drive.join("copy");
    let before = read_tree(&copy);
    run("sync --delete --dry-run eggs:/p", &copy);
    assert_eq!(read_tree(&copy), before);
    for is_repeated in [false, true] {
        let synced = run("sync --delete --json eggs:/p", &copy);
        let after = read_tree(&copy);
        if left_out.is_empty() {
            assert_eq!(after, expected);
            assert!(!is_repeated || synced.json()["copied_files"] == 0);
        } else {
            assert!(synced.stderr.contains(COLLIDES), "{}", synced.stderr);
            let numbers: BTreeSet<_> = after.values().collect();
            let current = before.iter().filter(|(path, number)| source.get(*path) == Some(number));
            current
                .for_each(|(path, number)| assert!(numbers.contains(number), "{} is lost", path.display()));
        }
    }
}

/// Copies a source whose entries are being renamed. A copy that succeeds must have every file somewhere.
/// Even a copy that fails must have the files that never move.
fn check_busy_copy(ctl: &Ctl, drive: &Path, round: u32, numbers: &BTreeSet<u64>) {
    fs::create_dir_all(drive.join("copy/still")).unwrap();
    UNMOVED.iter().for_each(|path| fs::write(drive.join("copy").join(path), "").unwrap());
    for (words, name) in [("sync --delete eggs:/p", "copy"), ("get -r /p", &format!("busy-{round}"))] {
        let copy = drive.join(name);
        let outcome = ctl.with(words, &[copy.as_os_str()]);
        println!("{words} {}: {:?} {}", copy.display(), outcome.code, outcome.stderr);
        let after = read_tree(&copy);
        for path in UNMOVED {
            assert_eq!(after.get(Path::new(path)), Some(&Some(0)), "{path}");
        }
        if outcome.code == Some(1) {
            assert!(!outcome.stderr.is_empty());
        } else {
            drop(outcome.code(0));
            let copied = after.into_values().flatten().collect();
            assert!(numbers.is_subset(&copied), "missing: {:?}", numbers.difference(&copied));
        }
    }
}

#[test]
fn random_trees_on_exfat_and_ext4_match_the_model() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let exfat = mount_exfat(&folder.path().join("exfat"));
    let ext4 = LoopDrive::mount(FileSystem::Ext4, &folder.path().join("ext4"), 128 << 20);
    let runtime = runtime();
    let mut random = rng("changes");
    let mut renames = rng("renames");
    ctl.ok("mkdir /p");
    let mut source = Source { client: runtime.block_on(up.client()), tree: Tree::new(), last_number: 0 };
    for round in 0..rounds(5) {
        runtime.block_on(source.change(&mut random));
        println!("round {round}: {:?}", source.tree);
        check_quiet_copy(&ctl, &exfat.0, round, &source.tree, &source.colliding());
        check_quiet_copy(&ctl, ext4.path(), round, &source.tree, &[]);

        let numbers = source.tree.values().flatten().copied().collect();
        let drives = [&exfat.0, ext4.path()];
        ctl.ok("mkdir /p/still");
        UNMOVED.iter().for_each(|path| put(&ctl, &format!("/p/{path}"), 0));
        std::thread::scope(|scope| {
            let copying = scope.spawn(|| drives.map(|drive| check_busy_copy(&ctl, drive, round, &numbers)));
            while !copying.is_finished() {
                runtime.block_on(source.rename(&mut renames));
            }
        });
        ctl.ok("rm -r /p/still /p/unmoved");
    }
    up.stop();
}
