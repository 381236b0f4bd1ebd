//! The fuzz target for the journal of a mount. The target gives each record a valid frame.

use std::time::Duration;

use eggs_client_core::holds::{Holds, JournalContents, JournalEncoder, Now};
use eggs_proto::pb::journal_record::Body;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{Message as _, Time, pb};

use crate::Target;

/// The input is a sequence of records, each after a byte with its length. It is also read as a whole file.
pub const JOURNAL: Target = Target { name: "mount-journal", check, seeds };

fn check(input: &[u8]) -> bool {
    JournalContents::read(input);
    let mut encoder = JournalEncoder::default();
    let mut file = Vec::new();
    encoder.encode(&pb::JournalOwner::default(), &mut file);
    let mut rest = input;
    while let Some((&length, tail)) = rest.split_first()
        && let Some((record, tail)) = tail.split_at_checked(length.into())
        && let Ok(record) = pb::JournalRecord::decode_slice(record)
    {
        encoder.encode(&record, &mut file);
        rest = tail;
    }
    let contents = JournalContents::read(&file[..]);
    let is_valid = contents.damage.is_none() && contents.unfinished() > 0;
    let mut holds = Holds::new(String::new(), 1, true);
    holds.start_journal(1);
    holds.recover(contents, None, Now { steady: Duration::ZERO, time: Time::ZERO });
    holds.jobs(Duration::ZERO);
    is_valid
}

fn seeds() -> Vec<Vec<u8>> {
    let put = pb::PutSmall { name: "name".into(), bytes: "text".into(), ..Default::default() };
    let op = Some(pb::WriteOp { op: Some(Op::PutSmall(put)) });
    let bodies = [
        Body::Write(pb::JournalWrite { session: 1, sequence: 2, changes: vec![3], ..Default::default() }),
        Body::Change(pb::JournalChange { number: 3, op, ..Default::default() }),
        Body::Outcome(pb::JournalOutcome { number: 2, predicted: 4, real: 5, stopped: None }),
    ];
    let mut seed = Vec::new();
    for body in bodies {
        let record = pb::JournalRecord { shard: 1, body: Some(body) }.encode_to_vec();
        seed.push(record.len() as u8);
        seed.extend(record);
    }
    vec![seed]
}
