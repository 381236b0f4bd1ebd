//! Files that have lost data: `cat` and `get --salvage` save what is readable, and `sync` repairs them.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use eggs_tests::{
    Ctl, StoredBlock, TOO_LONG, Up, bytes, remove_folder, scratch, stored_blocks, until,
    until_hard_links_are_allowed,
};
use serde_json::{Value, json};

const PAGE: usize = 4096;
const LARGE: usize = 10 << 20;
/// The offset of a page in the second half of a large file. It is not at the start of a cell.
const DAMAGED: usize = (9 << 20) + 5 * PAGE;

/// A cluster without a janitor, and a local directory `src` with the originals.
struct Scene {
    up: Up,
    ctl: Ctl,
    folder: tempfile::TempDir,
}

impl Scene {
    fn start(disks: &str) -> Scene {
        let folder = scratch();
        let up = Up::start_with(&folder.path().join("data"), &["--disks", disks, "--no-janitor"]);
        fs::create_dir(folder.path().join("src")).unwrap();
        Scene { ctl: up.ctl().in_folder(folder.path()), up, folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn original(&self, name: &str, size: usize) -> Vec<u8> {
        let contents = bytes(size, name.bytes().map(u64::from).sum());
        fs::write(self.path("src").join(name), &contents).unwrap();
        contents
    }

    /// Returns the disk and the record of block `index` in the first span of a file.
    fn block(&self, file: &str, index: usize) -> (PathBuf, StoredBlock) {
        let stat = self.ctl.ok(&format!("stat --json {file}")).json();
        let id = stat["spans"][0]["blocks"][index]["id"].as_str().unwrap_or_else(|| panic!("{stat}"));
        let id = u64::from_str_radix(id.trim_start_matches("0x"), 16).unwrap();
        let mut disks = fs::read_dir(self.up.data().join("disks")).unwrap().map(|disk| disk.unwrap().path());
        let find = |disk: PathBuf| {
            stored_blocks(&disk).into_iter().find(|block| block.id == id).map(|block| (disk, block))
        };
        disks.find_map(find).unwrap()
    }

    /// Flips one bit of a block.
    fn flip(&self, file: &str, index: usize, offset: usize) {
        let (_, block) = self.block(file, index);
        assert!(offset < block.size as usize, "{block:?}");
        let segment = fs::File::options().read(true).write(true).open(&block.file).unwrap();
        let at = u64::from(block.extent.data_at) + offset as u64;
        let mut byte = [0];
        segment.read_exact_at(&mut byte, at).unwrap();
        segment.write_all_at(&[byte[0] ^ 1], at).unwrap();
    }

    /// Returns the number of copied files, and standard error.
    fn sync(&self, words: &str) -> (u64, String) {
        let synced = self.ctl.run(format!("sync --json {words}").split(' ')).code(0);
        (synced.json()["copied_files"].as_u64().unwrap(), synced.complaints().join("\n"))
    }

    fn assert_reads(&self, file: &str, contents: &[u8]) {
        assert!(self.ctl.run(["cat", file]).code(0).stdout == contents, "{file}");
    }
}

/// Asserts that a salvaged copy equals its original, except for zeros in the `missing` ranges of the JSON
/// report.
fn assert_salvaged(copy: &Path, original: &[u8], missing: &Value) {
    let mut expected = original.to_vec();
    for range in missing.as_array().unwrap() {
        let [offset, size] = ["offset", "size"].map(|field| range[field].as_u64().unwrap() as usize);
        expected[offset..offset + size].fill(0);
    }
    assert!(fs::read(copy).unwrap() == expected, "{}", copy.display());
}

#[test]
fn one_flipped_bit_loses_only_one_page() {
    let scene = Scene::start("1");
    let ctl = &scene.ctl;
    let [large, small, intact] = [("large", LARGE), ("small", 10_000), ("intact", 50_000)]
        .map(|(name, size)| scene.original(name, size));
    ctl.ok("policy set / span=1+0");
    scene.sync("src eggs:/d");
    scene.flip("/d/large", 0, DAMAGED + 7);
    scene.flip("/d/small", 0, 9_999);

    let printed = ctl.run(["cat", "/d/large"]).code(1);
    assert!(printed.stdout == large[..DAMAGED], "{} bytes were printed", printed.stdout.len());
    assert!(printed.stderr.contains("data lost"), "{}", printed.stderr);
    assert!(
        ctl.run(["cat", "/d/large", "--length", &DAMAGED.to_string()]).code(0).stdout == large[..DAMAGED]
    );
    assert!(
        ctl.run(["cat", "/d/large", "--offset", &(DAMAGED + PAGE).to_string()]).code(0).stdout
            == large[DAMAGED + PAGE..]
    );
    for file in ["/d/large", "/d/small"] {
        let failed = ctl.run(["get", file, "plain"]).code(1);
        assert!(
            failed.stderr.contains("get --salvage") && !scene.path("plain").exists(),
            "{}",
            failed.stderr
        );
    }

    let salvaged = ctl.run(["get", "-r", "--salvage", "--json", "/d", "out"]).code(1);
    assert!(
        salvaged.stderr.contains(&format!("/d/large: missing: 4096 bytes at offset {DAMAGED}")),
        "{}",
        salvaged.stderr
    );
    let report = salvaged.json();
    let missing = [
        json!([{"offset": DAMAGED, "size": PAGE}]),
        json!([{"offset": 2 * PAGE, "size": 10_000 - 2 * PAGE}]),
    ];
    let incomplete = json!([
        {"path": "/d/large", "local": {"path": "out/large"}, "size": LARGE, "missing": missing[0]},
        {"path": "/d/small", "local": {"path": "out/small"}, "size": 10_000, "missing": missing[1]},
    ]);
    assert_eq!(report, json!({"copied_files": 1, "copied_bytes": 50_000, "incomplete": incomplete}));
    assert_salvaged(&scene.path("out/large"), &large, &missing[0]);
    assert_salvaged(&scene.path("out/small"), &small, &missing[1]);
    assert_salvaged(&scene.path("out/intact"), &intact, &json!([]));
    let mtime = |name| fs::metadata(scene.path(name)).unwrap().modified().unwrap();
    assert_eq!(mtime("out/intact"), mtime("src/intact"));
    assert_ne!(mtime("out/large"), mtime("src/large"), "a sync must not take it for the original");
    ctl.ok("get --salvage /d/intact one");
    let piped = ctl.run(["get", "--salvage", "/d/small", "/dev/stdout"]).code(1);
    assert!(piped.stdout == fs::read(scene.path("out/small")).unwrap());

    let kept = ctl.run(["get", "--salvage", "/d/small", "src/small"]).code(1);
    assert!(kept.stderr.contains("may be intact"), "{}", kept.stderr);
    assert!(fs::read(scene.path("src/small")).unwrap() == small);
}

#[test]
fn sync_replaces_files_that_have_lost_data() {
    let scene = Scene::start("1");
    let ctl = &scene.ctl;
    until_hard_links_are_allowed(&scene.up);
    let [known, unread, _] = ["known", "unread", "intact"].map(|name| scene.original(name, 2 << 20));
    fs::hard_link(scene.path("src/known"), scene.path("src/link")).unwrap();
    ctl.ok("policy set / span=1+0");
    scene.sync("src eggs:/d");

    scene.flip("/d/unread", 0, 1 << 20);
    assert_eq!(
        scene.sync("src eggs:/d"),
        (0, String::new()),
        "a plain sync to a healthy cluster reads no contents"
    );
    let (copied, said) = scene.sync("--checksum src eggs:/d");
    assert!(copied == 1 && said.contains("/d/unread: it has lost data"), "{copied}: {said}");
    scene.assert_reads("/d/unread", &unread);

    // The second directory shares the blocks of the first.
    scene.sync("eggs:/d eggs:/borrower");
    scene.flip("/d/known", 0, 1 << 20);
    drop(ctl.run(["cat", "/d/known"]).code(1));
    let both = ctl.run(["sync", "eggs:/d", "eggs:/borrower"]).code(1);
    assert!(
        both.stderr.contains("/borrower/known: both it and its source have lost data"),
        "{}",
        both.stderr
    );
    assert!(ctl.run(["sync", "--dry-run", "src", "eggs:/d"]).code(0).text().contains("~ known"));
    for (source, directory) in [("src", "/d"), ("eggs:/d", "/borrower")] {
        let words = format!("{source} eggs:{directory}");
        assert_eq!(scene.sync(&words).0, 2, "{words}");
        for name in ["known", "link"] {
            scene.assert_reads(&format!("{directory}/{name}"), &known);
        }
        assert_eq!(ctl.ok(&format!("stat --json {directory}/link")).json()["links"], 2);
        assert_eq!(scene.sync(&words), (0, String::new()));
    }
}

#[test]
fn parity_is_used_page_by_page_and_sync_repairs_after_lost_disks() {
    let scene = Scene::start("4");
    let ctl = &scene.ctl;
    let contents = scene.original("f", 2 << 20);
    ctl.ok("policy set / span=2+1");
    scene.sync("src eggs:/d");
    let cell = 256 << 10;

    // Two blocks are corrupt, but in different stripes (CL-2).
    scene.flip("/d/f", 0, 0);
    scene.flip("/d/f", 1, cell + PAGE);
    drop(ctl.run(["get", "/d/f", "whole"]).code(0));
    assert!(fs::read(scene.path("whole")).unwrap() == contents);
    assert_eq!(ctl.run(["verify", "--json", "/d/f"]).code(1).json()["files_lost"], 0);
    assert_eq!(scene.sync("src eggs:/d").0, 0, "a readable file is left to the janitor");

    let salvage = || {
        let report = ctl.run(["get", "--salvage", "--json", "/d/f", "copy"]).code(1).json();
        let missing = report["incomplete"][0]["missing"].clone();
        assert_salvaged(&scene.path("copy"), &contents, &missing);
        missing
    };
    let [first_disk, parity_disk] = [0, 2].map(|index| scene.block("/d/f", index).0);
    let lose = |disk: &Path, count: usize| {
        remove_folder(disk);
        until("the disk is lost", TOO_LONG, || {
            (ctl.ok("disk ls --json").text().matches("\"LOST\"").count() == count).then_some(())
        });
    };
    lose(&first_disk, 1);
    assert_eq!(
        salvage(),
        json!([{"offset": 2 * cell + PAGE, "size": PAGE}, {"offset": 3 * cell + PAGE, "size": PAGE}])
    );

    // Only the second cell of each stripe is left.
    lose(&parity_disk, 2);
    let sizes =
        salvage().as_array().unwrap().iter().map(|range| range["size"].as_u64().unwrap()).sum::<u64>();
    assert_eq!(sizes as usize, (1 << 20) + PAGE);
    ctl.ok("policy set / span=1+1");
    assert_eq!(scene.sync("src eggs:/d").0, 1);
    scene.assert_reads("/d/f", &contents);
}
