//! The calls that 0.2.0 added, each made once. `cargo xtask api` checks their types; this checks that they
//! work, also on other threads.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use eggs_client::{
    AttributeChanges, Came, Client, ClusterSecret, CreateOptions, Invitation, KeptPast, KnownMounts,
    ListOptions, Login, Made, MoreAttributes, MountReport, Moved, Options, Refusal, Replace, Result,
    SmallFile, Snapshot, Space, Unfinished, User, UserRole, Went, file_time, system_time,
};
use eggs_proto::retention::Word;
use eggs_proto::{Device, SpecialFile, Time};

use super::super::{World, bytes, kind};
use super::secret_of;

#[tokio::test(flavor = "multi_thread")]
async fn programs_of_0_2_0_go_on_working() {
    let world = World::start().await;
    let secret = Some(ClusterSecret::new(secret_of(&world)).closed(false));
    let options = Options { secret, ..Options::new(world.cluster.address().to_string()) };
    let folder = world.directory.path().to_owned();
    // Only futures that are `Send` can be spawned.
    let program = tokio::spawn(async move {
        let client = Client::connect(options).await?;
        client
            .wait_for(Duration::from_secs(60), |map| (map.level >= 2).then_some(()))
            .await?
            .expect("level 2");
        names(&client).await?;
        contents(&client).await?;
        transfers(&client, &folder.join("local")).await?;
        the_past(&client).await?;
        removals(&client).await?;
        the_cluster(&client).await?;
        logins(&client, &folder.join("login")).await?;
        client.give_up().await;
        Result::<()>::Ok(())
    });
    program.await.unwrap().unwrap();
    world.stop().await;
}

fn more() -> MoreAttributes {
    let xattrs = vec![("user.a".into(), "b".into())];
    MoreAttributes { atime: Some(Time(5)), born_at: Some(Time(4)), xattrs, identity: 0 }
}

async fn names(client: &Client) -> Result<()> {
    let options = CreateOptions::default();
    let top = client.names_in(client.mkdir("/names", None).await?, "/names")?;
    let Made { inode: a, at } = top.make_directory("a", None, more()).await?;
    assert!(at.is_some() && top.below(a).await?.inode() == a);
    let b = top.mkdir_with("b", None, more()).await?;
    assert_eq!(client.stat("/names/b").await?.xattrs, more().xattrs);
    assert_eq!(client.directory_with(b.inode(), b.policies().clone(), "/names/b")?.inode(), b.inode());
    top.make_link("link", "b", &options).await?;
    let null = b.mknod("null", SpecialFile::CharacterDevice, Device(0x103), &options).await?.inode;
    let found = client.stat("/names/link/null").await?;
    assert_eq!(found.special_file(), Some(SpecialFile::CharacterDevice));
    assert_eq!((found.device.major(), found.device.minor()), (1, 3));
    assert_eq!(client.real_path("/names/link/null").await?, b"/names/b/null");

    let Moved { replaced, at: _ } = b.move_to("null", Some(null), &top, "null", Replace::Refuse).await?;
    assert_eq!(replaced, None);
    client.exchange_expected("/names/a", "/names/b", (a, b.inode())).await?;
    assert_eq!(client.resolve("/names/b").await?, a);
    let set_if = |with: &'static str| {
        client.set_attributes_if(a, AttributeChanges::default(), vec![with.into()], vec![])
    };
    set_if("user.a").await?;
    assert_eq!(kind(set_if("user.b").await), Refusal::NoAttribute);
    assert_eq!(kind(top.unlink_expected("link", null).await), Refusal::Changed);
    assert!(top.remove_file("link").await? > found.created_at);

    let listing = client.list("/names", ListOptions::default()).await?;
    let mut listing = listing.without_asking_others().without_asking_about_moves();
    assert_eq!(listing.next_page().await?.map(|page| page.len()), Some(3));
    assert!(listing.has_ended());
    listing.check_whole()?;
    let before_1970 = SystemTime::UNIX_EPOCH - Duration::from_secs(1);
    assert_eq!(system_time(file_time(before_1970)), Some(before_1970));
    Ok(())
}

async fn contents(client: &Client) -> Result<()> {
    let options = CreateOptions::default();
    let directory = client.directory_inode(client.mkdir("/contents", None).await?).await?;
    let small = SmallFile { name: "a".into(), contents: "small".into(), ..SmallFile::default() };
    let first = directory.put_many_with(vec![(small, more())]).await.remove(0)?;
    let (metadata, reader) = directory.lookup_and_open("a").await?;
    assert_eq!((metadata.atime, metadata.born_at, metadata.is_later), (Time(5), Time(4), false));
    let reader = reader.expect("a file");
    reader.hold();
    client.hold_files(&[first.inode]).await?;
    assert_eq!(reader.read_part(1, 3).await?, "mal");
    assert_eq!(directory.put_copy("b", &reader, &options, &mut |_| {}).await?.crc, first.crc);

    assert!(client.publishes_on_condition().await);
    let mut writer = directory.create("a", &options).await?.with(MoreAttributes::default());
    writer.write_copy(&reader, &mut |_| {}).await?;
    assert_eq!(kind(writer.publish(directory.inode()).await), Refusal::Changed);
    assert!(!writer.has_failed());
    assert_eq!(writer.publish(first.inode).await?.replaced, Some(first.inode));
    assert_eq!(client.stat("/contents/a").await?.identity, metadata.identity);
    let mut writer = directory.create("c", &options).await?;
    writer.write(b"buried").await?;
    let death = writer.bury("dead".into()).await?;
    assert!(death.owned && death.name == "dead");
    Ok(())
}

async fn transfers(client: &Client, local: &Path) -> Result<()> {
    let (options, bytes) = (CreateOptions::default(), bytes(200_000, 2));
    let directory = client.directory_inode(client.mkdir("/transfers", None).await?).await?;
    std::fs::write(local, &bytes).unwrap();
    let Unfinished { file, cookie } = directory.create("in", &options).await?.leave().await?;
    let source = File::open(local).unwrap();
    let mut writer = directory.resume("in", Unfinished { file, cookie }, &source, &options).await?;
    writer.write_file(source, &mut |_| {}).await?;
    assert_eq!(writer.finish().await?.inode, file);

    let reader = directory.open("in").await?;
    let unfinished = directory.create("copy", &options).await?.leave().await?;
    let mut writer = directory.resume_copy("copy", unfinished, &reader, &options).await?;
    writer.write_copy_rest(&reader, &mut |_| {}).await?;
    assert_eq!(writer.finish().await?.crc, crc32fast::hash(&bytes));

    let output = File::options().read(true).write(true).open(local).unwrap();
    let beginning = reader.beginning_in(&output, false).await?;
    assert_eq!((beginning.bytes(), reader.beginning_bytes_min().await?), (200_000, 200_000));
    reader.copy_rest_to_file(output, beginning, &mut |_| {}).await?;
    assert!(std::fs::read(local).unwrap() == bytes);
    Ok(())
}

async fn the_past(client: &Client) -> Result<()> {
    let options = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
    let directory = client.mkdir_all("/past/below").await?;
    let file = client.put_bytes("/past/below/a", "then".into(), &options).await?.inode;
    client.symlink("/past/below/link", "a", &options).await?;
    let then = client.now();
    client.put_bytes("/past/below/a", "now".into(), &options).await?;

    let view = client.at(then);
    assert_eq!((view.time(), view.client().cluster_id()), (then, client.cluster_id()));
    assert_eq!([view.resolve("/past/below/a").await?, view.lookup("/past/below/a").await?.inode], [file; 2]);
    assert_eq!(view.stat("/past/below/a").await?.size, view.stat_inode(file).await?.size);
    assert_eq!(view.find_many(&["/past/below/a"]).await.remove(0)?, file);
    assert_eq!(view.real_path("/past/./below").await?, b"/past/below");
    assert_eq!(
        view.read_paths(&["/past/below/a"]).await.next().await.expect("a file")?.contents.expect("small"),
        "then"
    );
    let below = view.directory("/past").await?.directory("below").await?;
    assert_eq!((below.inode(), below.lookup("a").await?.inode), (directory, file));
    assert_eq!([view.read_link("/past/below/link").await?, below.read_link("link").await?], ["a"; 2]);
    for reader in [view.open("/past/below/a").await?, view.open_inode(file).await?, below.open("a").await?] {
        assert_eq!(reader.read_all(9).await?, "then");
    }
    let all = ListOptions::default;
    let same = client.directory_inode(directory).await?.at(then);
    for listing in
        [view.list("/past/below", all()).await?, view.list_inode(directory, all()), same.list(all())]
    {
        assert_eq!(listing.all().await?[0].target, file);
    }

    let mut versions = client.versions("/past/below/a").await?;
    assert_eq!(versions.directory(), directory);
    let (newest, oldest) = (versions.next().await?.expect("now"), versions.next().await?.expect("then"));
    assert_eq!((newest.last_there(), newest.came), (None, Came::Replaced));
    assert_eq!((oldest.target, oldest.came, oldest.went), (file, Came::Created, Some(Went::Replaced)));
    assert_eq!(view.versions("/past/below/a").await?.directory(), directory);

    let (name, made_by, path) = ("s".to_owned(), "me".to_owned(), "/past/below".to_owned());
    let made = client
        .create_snapshot(Snapshot { name, directory, instant: then, until: None, made_by, path })
        .await?;
    assert_eq!(client.snapshots().await?, std::slice::from_ref(&made));
    let mut deaths = client.list_deaths("/past/below/a", Time::default()).await?;
    let death = deaths.next().await?.expect("a death");
    assert_eq!((deaths.directory(), death.target), (directory, file));
    assert!(client.check_purge(std::slice::from_ref(&death)).await[0].is_err(), "the snapshot keeps it");
    assert_eq!(client.remove_snapshot(directory, "s").await?, made);
    client.check_deaths(directory, then, client.now()).await?;
    client.purge(&death).await?;
    assert!(view.open("/past/below/a").await.is_err_and(|error| error.is_not_kept()));

    let kept = KeptPast { time: None, versions: Some(3), daily: Some(7), weekly: None };
    client.set_retention("/past", kept, &[Word::Keep], true).await?;
    assert!(client.policies("/past").await?.own.retention.is_some());
    Ok(())
}

async fn removals(client: &Client) -> Result<()> {
    let top = client.directory_inode(client.mkdir("/removals", None).await?).await?;
    let tree = top.mkdir("tree", None).await?;
    tree.put_bytes("a", Bytes::new(), &CreateOptions::default()).await?;
    client.begin_removal(&top.lookup("tree").await?).await?;
    let (files, directory) = top.remove_below("tree", &tree, vec!["a".into()]).await;
    files.into_iter().chain([directory]).collect::<Result<()>>()?;
    client.undelete(&client.death_of("/removals/tree", Time::default()).await?, top.inode(), "tree").await?;
    let (inode, began, ended) = client.undone_removal("/removals/tree").await?.expect("a removal");
    assert!(inode == tree.inode() && began < ended);
    Ok(())
}

async fn the_cluster(client: &Client) -> Result<()> {
    let Space { capacity, used, available } = client.space().await?.expect("all disks have reported");
    assert!(capacity >= used.max(available));
    client.pause_collection(true).await?;
    let text = || "text".to_owned();
    let report =
        MountReport { started_at: client.now(), host: text(), mountpoint: text(), ..MountReport::default() };
    client.report_mount(report.clone(), false).await?;
    let KnownMounts { mounts, now: _ } = client.mounts().await?;
    assert_eq!(mounts[0].report, report);
    // No other host can reach this cluster. `tests/system/tests/root/access/invited.rs` accepts invitations.
    assert!(client.invite_host().await.is_err() && Invitation::parse("nonsense").is_err());
    Ok(())
}

async fn logins(client: &Client, file: &Path) -> Result<()> {
    let login = client.add_user("ann", UserRole::Reader).await?;
    let [User { name, role, added_at: _ }] = &client.users().await?[..] else { panic!("one user") };
    assert_eq!((name.as_str(), *role), ("ann", UserRole::Reader));
    login.save(file)?;
    assert!(Login::load(file)? == login && Login::parse(&login.to_line())? == login);
    client.close_cluster().await?;
    let ann = Client::connect_as(Options::default(), login.clone()).await?;
    assert!(ann.is_closed() && ann.login() == Some(&login) && ann.role() == Some(UserRole::Reader));
    assert_eq!(kind(ann.mkdir("/ann", None).await), Refusal::PermissionDenied);
    client.remove_user("ann").await
}
