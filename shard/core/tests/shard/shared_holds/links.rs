//! A hard link that is the only name of its file has a home.

use eggs_proto::names::ANCHORED;

use super::*;

fn hard_link(file: u64, directory: u64, new_directory: u64, new_name: &'static str) -> Op {
    let name = "first".into();
    let new_name = new_name.into();
    Op::HardLink(pb::HardLink { file, directory, name, new_directory, new_name, replace: 0 })
}

fn unlink_first(directory: u64) -> Op {
    Op::Unlink(pb::Unlink { directory, name: "first".into(), ..Default::default() })
}

fn save(directory: u64, name: &[u8], expected: u64) -> Op {
    let Op::PutSmall(put) = put_small(directory, "", b"saved", pb::Replace::File) else { unreachable!() };
    Op::PutSmall(pb::PutSmall {
        name: name.to_vec().into(),
        expected,
        more: Some(pb::MoreAttributes { identity: 1, ..Default::default() }),
        ..put
    })
}

/// Creates a file the way git creates an object. Returns the version and the link.
pub(super) fn link_and_unlink(
    leader: &mut Leader,
    directory: u64,
    name: &'static str,
) -> (u64, pb::HardLinkReply) {
    let file = leader.shard.put(directory, "first", b"");
    let made = leader.shard.ok(hard_link(file, directory, directory, name));
    let Answer::HardLink(made) = made else { panic!("{made:?}") };
    leader.shard.ok(unlink_first(directory));
    (file, made)
}

#[test]
fn change_to_a_linked_file_recalls_even_the_writers_own_read_delegation() {
    for index in 0..6 {
        let (mut leader, one, other) = Leader::new();
        let (file, made) = link_and_unlink(&mut leader, one, "object");
        let reader = leader.reader();
        assert_eq!(leader.share(reader, &[one]), [one]);
        assert_eq!([leader.home(made.link), leader.home(file)], [one, 0]);
        let changes = [
            chmod(file),
            chmod(made.link),
            save(made.anchor, ANCHORED, 0),
            save(other, b"moved", file),
            hard_link(file, other, other, "second"),
            Op::MarkLink(pb::MarkLink { link: made.link, named: false, at: u64::MAX }),
        ];
        assert!(leader.propose(changes[index].clone(), Some(reader)).is_err(), "{index}");
        assert_eq!(leader.acknowledge_recalls(reader), [one], "{index}");
    }
}

#[test]
fn janitor_recalls_read_delegation_only_if_it_changes_the_directory_of_a_link() {
    let (mut leader, one, other) = Leader::new();
    let (_, made) = link_and_unlink(&mut leader, one, "object");
    let reader = leader.reader();
    leader.share(reader, &[one]);
    let since = leader.shard.now;
    let count_in = |directory| Op::CountIn(pb::CountIn { inode: made.link, directory, since });
    let repeated = Op::MarkLink(pb::MarkLink { link: made.link, named: true, at: 1 });
    assert!(leader.propose(repeated, None).is_ok());
    assert!(leader.propose(count_in(one), None).is_ok());
    assert!(leader.propose(count_in(other), None).is_err());
}

#[test]
fn link_is_not_covered_by_a_read_delegation_while_its_file_is_being_changed() {
    let (mut leader, one, other) = Leader::new();
    leader.reader();
    let file = leader.shard.put(one, "first", b"");
    let linking = leader.propose(hard_link(file, one, other, "object"), None).unwrap();
    let unlinking = leader.propose(unlink_first(one), None).unwrap();
    let saving = leader.propose(save(one, b"first", file), None).unwrap();
    let Ok(Answer::HardLink(made)) = leader.land(linking) else { panic!("no link") };
    leader.land(unlinking).unwrap();
    assert_eq!(leader.home(made.link), 0);
    leader.land(saving).unwrap();
    assert_eq!(leader.home(made.link), other);

    let second = leader.propose(hard_link(made.link, other, one, "second"), None).unwrap();
    leader.land(second).unwrap();
    assert_eq!(leader.home(made.link), 0, "the file has two names");
}
