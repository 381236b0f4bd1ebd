//! Tests for how the library finds the ancestors of a directory, wherever the directory is now.

use eggs_client::internal::Internal;
use eggs_client::{Client, InodeId, Login};
use eggs_tests::{Up, runtime, scratch};

/// A depth that exceeds the maximum path length.
const DEPTH: usize = 2100;

/// Returns the path of a directory, and whether it is within `top`.
async fn answers(client: &Client, directory: InodeId, top: InodeId) -> (Option<String>, Option<bool>) {
    let path = Internal(client).path_of(directory).await.unwrap();
    let lineage = Internal(client).lineage(directory, InodeId::ROOT).await.unwrap();
    (path.map(|path| String::from_utf8(path).unwrap()), lineage.is_within(top))
}

#[test]
fn ancestors_of_a_directory_are_found_after_it_moves() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    let make = |path: &str| runtime.block_on(client.mkdir_all(path)).unwrap();
    let top = make("/top");
    make("/staged");
    let cases = [
        ("/top/living/d", "stat /top", Some("/top/living/d"), Some(true)),
        ("/top/moved/d", "mv /top/moved /out", Some("/out/d"), Some(false)),
        ("/top/removed/d", "rm -r /top/removed", None, None),
        ("/top/replaced/d", "publish /staged /top/replaced", None, None),
    ];
    for (made, command, path, is_within) in cases {
        let directory = make(made);
        ctl.ok(command);
        let found = runtime.block_on(answers(&client, directory, top));
        assert_eq!(found, (path.map(str::to_owned), is_within), "{command}");
    }
    let login = Login::parse(&ctl.add_user("ann", "none")).unwrap();
    let granted = make("/top/granted/d");
    ctl.ok("grant ann /top/granted reader");
    runtime.block_on(async {
        let ann = Client::builder().login(login).connect().await.unwrap();
        assert_eq!(answers(&ann, granted, top).await, (Some("/top/granted/d".to_owned()), Some(true)));
        let mut deep = client.directory("/top").await.unwrap();
        for _ in 0..DEPTH {
            deep = deep.mkdir("d", None).await.unwrap();
        }
        let path = format!("/top{}", "/d".repeat(DEPTH));
        assert_eq!(answers(&client, deep.inode(), top).await, (Some(path), Some(true)));
    });
}
