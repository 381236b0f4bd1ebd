//! Checks that a value has the same field name and format in the JSON output of every command
//! (`docs/reference/json-and-http.md`).

use eggs_tests::{Up, bytes, scratch};
use serde_json::Value;

#[test]
fn checksums_ids_times_and_sizes_look_the_same_everywhere() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    ctl.run_with(["put", "-", "/d/f"], &bytes(100_000, 1)).ok();
    let ask = |words: &str| ctl.ok(words).json();
    let stat = ask("stat --json /d/f");
    let crc = stat["crc"].as_str().unwrap();
    assert!(crc.starts_with("0x") && crc.len() == 10, "{crc}");
    let rows = [
        ask("ls --json /d")[0].clone(),
        ask("find --json /d --type file")[0].clone(),
        ask("checksum --json /d/f")[0].clone(),
        ask("why --json /d/f"),
    ];
    for row in &rows {
        for field in ["path", "inode", "size", "crc"] {
            assert_eq!(row[field], stat[field], "{field} of {row}");
        }
    }
    for field in ["mtime", "mtime_ns", "mode", "uid", "gid"] {
        assert_eq!((&rows[0][field], &rows[1][field]), (&stat[field], &stat[field]), "{field}");
    }
    assert_eq!(ask("du --json /d")[0]["size"], 100_000);

    // The disk ID shown for a block matches exactly one entry in the disk list.
    let disks = ask("disk ls --json");
    let block = &stat["spans"][0]["blocks"][0];
    let listed = |disk: &&Value| disk["block_service"] == block["block_service"];
    assert_eq!(disks.as_array().unwrap().iter().filter(listed).count(), 1, "{block}");
    assert_eq!(ask("df --json")["disks"][0]["block_service"], disks[0]["block_service"]);
    let host = ask("host ls --json");
    let stores: Vec<&Value> =
        host[0]["stores"].as_array().unwrap().iter().map(|store| &store["store"]).collect();
    assert!(stores.contains(&&ask("shard replicas 0 --json")[0]["voters"][0]["store"]), "{host}");

    // Output that is streamed row by row is a valid JSON array even when there are no rows.
    for words in ["ls --json /d/none", "find --json / --name nothing", "du --json /none"] {
        assert_eq!(ctl.run(words.split_whitespace()).json(), Value::Array(Vec::new()), "{words}");
    }
    up.stop();
}
