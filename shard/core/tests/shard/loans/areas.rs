//! AR-1, AR-5 and AR-6: lenders, hard links and former names that reach outside an area.

use eggs_proto::Time;

use super::*;

const AREA: u64 = 1;

fn reach() -> pb::Reach {
    let grants = vec![pb::Grant { area: AREA, role: pb::UserRole::Writer.into() }];
    pb::Reach { user: "ann".to_owned(), number: 1, grants, ..Default::default() }
}

fn marking(inode: u64) -> pb::MarkArea {
    pb::MarkArea { inode, area: AREA, ..Default::default() }
}

fn checking(inode: u64) -> pb::MarkArea {
    pb::MarkArea { checks: true, ..marking(inode) }
}

fn borrow(directory: u64, name: &str, lender: u64) -> Op {
    let put = small(name, b"", &[piece(lender, 0, b"ab")]);
    let pieces = put.pieces.map(|new| pb::NewPieces { restripe: false, ..new });
    Op::PutSmall(pb::PutSmall { directory, pieces, ..put })
}

impl Shard {
    fn step(&mut self, op: pb::MarkArea) -> pb::MarkAreaReply {
        let Answer::MarkArea(reply) = self.ok(Op::MarkArea(op)) else { panic!("no step") };
        reply
    }

    fn as_ann(&mut self, op: Op) -> Result<Answer, ShardError> {
        let command = pb::ShardCommand { reach: Some(reach()), ..self.prepare(vec![op], true).unwrap() };
        answer(&self.apply(&command)[0])
    }

    fn read_as_ann(&self, op: &Read) -> Reply {
        let views = |shard| (shard == self.shard).then_some(&self.table);
        let reach = reach();
        let found =
            eggs_shard_core::look(views, self.shard, (op, Some(&reach)), &self.cluster, Time(self.now));
        found.unwrap().unwrap()
    }

    /// Returns the error that Ann gets when she asks for a file's pieces, and checks that both kinds of
    /// request agree.
    fn pieces_refusal(&self, file: u64) -> Option<ShardError> {
        let refusal =
            |op| if let Reply::Error(error) = self.read_as_ann(&op) { Some(code(&error)) } else { None };
        let opened = refusal(Read::OpenMany(pb::OpenMany { inodes: vec![file] }));
        assert_eq!(refusal(Read::GetPieces(pb::GetPieces { file, ..Default::default() })), opened);
        opened
    }

    fn dead_names_of_ann(&self, directory: u64) -> Vec<bytes::Bytes> {
        let list = Read::List(pb::List { directory, dead: true, limit: 2, ..Default::default() });
        let Reply::List(page) = self.read_as_ann(&list) else { panic!("no page") };
        assert!(!page.more);
        page.entries.into_iter().map(|entry| entry.name).collect()
    }
}

#[test]
fn file_with_shared_data_is_inaccessible_until_its_sources_are_checked() {
    let mut shard = Shard::raised();
    let top = shard.mkdir(1, ROOT, "top");
    let outside = shard.put(ROOT, "outside", b"abc");
    let inside = shard.put(top, "inside", b"abc");
    let near = link(shard.ok(borrow(top, "near", inside))).inode;
    let part = link(shard.ok(borrow(top, "part", outside))).inode;
    shard.step(marking(top));
    assert_eq!([near, part].map(|file| shard.pieces_refusal(file)), [Some(ShardError::Unauthorized); 2]);
    assert_eq!(shard.as_ann(borrow(top, "copy", part)), Err(ShardError::NoLender));

    let reported = shard.step(checking(top)).borrowers;
    assert_eq!(reported, [pb::Borrower { file: part, directory: top, name: "part".into() }]);
    assert_eq!([near, part].map(|file| shard.pieces_refusal(file)), [None, Some(ShardError::Unauthorized)]);
    shard.make_plain(part, b"ab");
    assert_eq!(shard.pieces_refusal(part), None);

    // These writers did not know about the area yet.
    let harmless = link(shard.ok(borrow(top, "harmless", inside))).inode;
    let late = link(shard.ok(borrow(top, "late", outside))).inode;
    assert_eq!([harmless, late].map(|file| shard.pieces_refusal(file)), [None, Some(ShardError::Locked)]);
    let marked = ask!(shard, ListMarked { ..Default::default() }).files;
    assert_eq!(marked.iter().map(|marked| marked.file).collect::<Vec<_>>(), [late]);
    shard.ok(Op::Unmark(pb::Unmark { files: vec![late], checked_area: AREA }));
    assert_eq!(shard.pieces_refusal(late), None);
    assert!(ask!(shard, ListMarked { ..Default::default() }).files.is_empty());
    shard.verify();
}

#[test]
fn file_with_shared_data_unchecked_by_older_release_stays_accessible_and_is_reported() {
    let mut shard = Shard::at_level(eggs_proto::limits::LEVEL_AREAS);
    let top = shard.mkdir(1, ROOT, "top");
    let outside = shard.put(ROOT, "outside", b"abc");
    let part = link(shard.ok(borrow(top, "part", outside))).inode;
    shard.step(marking(top));
    shard.raise();
    assert_eq!(shard.pieces_refusal(part), None);
    assert!(shard.step(checking(top)).borrowers.is_empty());
    assert_eq!(shard.step(pb::MarkArea { checks_all: true, ..checking(top) }).borrowers.len(), 1);
}

#[test]
fn file_leaves_access_area_when_its_last_link_there_is_removed() {
    let mut shard = Shard::raised();
    let top = shard.mkdir(1, ROOT, "top");
    let first = shard.put(ROOT, "a", b"first");
    let hard_link = |new_name: &'static str| {
        let name = "a".into();
        let new_name = new_name.into();
        pb::HardLink { file: first, directory: ROOT, name, new_directory: top, new_name, replace: 0 }
    };
    let Answer::HardLink(linked) = shard.ok(Op::HardLink(hard_link("b"))) else { panic!("no link") };
    shard.step(marking(top));
    shard.step(marking(linked.anchor));
    let name = std::str::from_utf8(eggs_proto::names::ANCHORED).unwrap();
    let save = || put_small(linked.anchor, name, b"saved", pb::Replace::File);
    let second = link(shard.as_ann(save()).unwrap()).inode;
    assert_eq!(shard.stat(second).unwrap().areas, [AREA]);

    shard.ok(unlink(top, "b"));
    assert_eq!(shard.as_ann(save()), Err(ShardError::Unauthorized));
    let again = pb::HardLink { directory: top, ..hard_link("c") };
    assert_eq!(shard.as_ann(Op::HardLink(again)), Err(ShardError::Unauthorized));
    let third = link(shard.ok(save())).inode;
    assert!(shard.stat(third).unwrap().areas.is_empty());
    shard.verify();
}

#[test]
fn entries_moved_out_before_grant_are_hidden_from_history() {
    let mut shard = Shard::raised();
    let top = shard.mkdir(1, ROOT, "top");
    let names = ["a", "b", "c", "stays"];
    let files = names.map(|name| shard.put(top, name, b"x"));
    let at = shard.now + 1;
    for (name, target) in names.into_iter().zip(files).take(3) {
        shard.ok(Op::LocalMove(pb::LocalMove {
            old_directory: top,
            old_name: name.into(),
            target,
            new_directory: ROOT,
            new_name: name.into(),
            ..Default::default()
        }));
    }
    shard.ok(rename(top, "stays", "renamed", pb::Replace::File));
    shard.step(marking(top));
    assert_eq!(shard.dead_names_of_ann(top), ["stays"]);
    let list = pb::List { directory: top, at, ..Default::default() };
    assert_eq!(shard.list(list.clone()).len(), 4);
    let Reply::List(page) = shard.read_as_ann(&Read::List(list)) else { panic!("no page") };
    assert_eq!(page.entries.into_iter().map(|entry| entry.name).collect::<Vec<_>>(), ["stays"]);
    let stop = |name: &'static str| {
        let walk = pb::Walk { start: top, components: vec![name.into()], at, ..Default::default() };
        let Reply::Walk(walked) = shard.read_as_ann(&Read::Walk(walk)) else { panic!("no walk") };
        walked.stopped.as_ref().map(code)
    };
    assert_eq!(
        ["a", "never", "stays"].map(stop),
        [Some(ShardError::NotFound), Some(ShardError::NotFound), None]
    );
}
