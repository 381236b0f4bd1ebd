//! Tests that above their areas, users with grants see only the names that lead to those areas (AR-3).

use eggs_client::{Client, ListOptions, Login};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_tests::{TOO_LONG, Up, runtime, scratch, until, until_level};

use super::rights::limited;

#[test]
fn user_sees_only_current_and_former_ancestor_paths_of_granted_directories() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(until_level(&client, LEVEL_0_4_0));
    let ann = limited(&ctl, folder.path(), "ann");
    ctl.ok("mkdir -p /team/a /team/theirs /team/x /other /secret");
    ctl.ok("touch /team/file");
    ctl.run_with(["put", "-", "/team/x/f"], b"hers").ok();
    for command in
        ["grant ann /team/a reader", "grant ann /team/x writer", "quota set /team/theirs --bytes 1G"]
    {
        ctl.ok(command);
    }
    assert_eq!(ann.names("/"), ["team"]);
    assert_eq!(ann.names("/team"), ["a", "x"]);
    for command in ["stat", "quota get", "policy get", "du", "ls"] {
        let said = |name: &str| {
            let refused = ann.refused(&format!("{command} /team/{name}"), &["permission denied"]);
            refused.stderr.replace(name, "NAME")
        };
        assert_eq!(said("theirs"), said("missing"), "{command}");
    }

    let login = std::fs::read_to_string(folder.path().join("ann")).unwrap();
    let running = runtime.block_on(Client::builder().login(Login::parse(&login).unwrap()).connect()).unwrap();
    let before = runtime.block_on(async {
        client.stat("/team/x/f").await.unwrap();
        client.now().0
    });
    ctl.ok("mv /team/x /team/z");
    ctl.ok("mv /team /other/moved");
    until("the ways follow the move", TOO_LONG, || (ann.names("/") == ["other"]).then_some(()));
    assert_eq!(ann.ok(&format!("ls --at {before} /")).text(), "other\nteam\n");
    assert_eq!(ann.ok(&format!("ls --at {before} /team")).text(), "a\nx\n");
    let copy = folder.path().join("copy");
    ann.with(&format!("get -r --at {before} /team"), &[copy.as_os_str()]).ok();
    assert_eq!(std::fs::read(copy.join("x/f")).unwrap(), b"hers");
    assert_eq!(std::fs::read_dir(&copy).unwrap().count(), 2);
    let synced = ann.with("sync --delete eggs:/other", &[copy.as_os_str()]);
    synced.refused(&["requires a grant for the whole source"]);

    // The running client's pass predates the move.
    runtime.block_on(async {
        running.stat("/other").await.unwrap();
        let moved = running.resolve("/other/moved").await.unwrap();
        let options = ListOptions { page: 1, ..ListOptions::default() };
        let entries = running.list_inode(moved, options).all().await.unwrap();
        assert_eq!(entries.into_iter().map(|entry| entry.name).collect::<Vec<_>>(), ["a", "z"]);
    });
    up.stop();
}
