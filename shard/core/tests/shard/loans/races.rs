//! Runs writers, janitors and fsck on two shards in any order. Every request about a loan may be lost,
//! delayed or repeated at any time. Files that have a name must keep their contents, and nothing must be left
//! at the end.

use proptest::prelude::*;

use super::*;

/// A request that has been sent, and may be delivered any number of times.
#[derive(Clone, Copy)]
enum Sent {
    Lend(pb::Loan),
    /// A return by a janitor, which then has the loan forgotten.
    Return(pb::GarbageLoan),
    Forget(pb::GarbageLoan),
    ReturnByFsck(pb::Loan),
}

/// A writer that appends one byte to the contents of its lender.
struct Writer {
    eden: pb::EdenReply,
    lender: u64,
    contents: Vec<u8>,
    has_pieces: bool,
}

#[derive(Default)]
struct World {
    shards: Vec<Shard>,
    directories: Vec<u64>,
    /// All files that were ever published, with their contents.
    files: Vec<(u64, Vec<u8>)>,
    named: Vec<u64>,
    writers: Vec<Writer>,
    sent: Vec<Sent>,
    receipts: Vec<pb::Receipt>,
}

fn side_of(file: u64) -> usize {
    usize::from(InodeId(file).shard().0) - 1
}

/// Picks the index of an item, usually one of the latest.
fn pick<T>(items: &[T], n: usize) -> Option<usize> {
    Some(items.len().checked_sub(1)? - if n < 192 { n % 3 } else { n } % items.len())
}

impl World {
    fn new() -> World {
        let mut other = Shard::new(2);
        other.raise();
        let make = pb::CreateDirectory { transaction: 1, owner: ROOT, ..Default::default() };
        let directories = vec![ROOT, link(other.ok(Op::CreateDirectory(make))).inode];
        World { shards: vec![Shard::raised(), other], directories, ..World::default() }
    }

    fn shard(&mut self, file: u64) -> &mut Shard {
        &mut self.shards[side_of(file)]
    }

    fn begin(&mut self, n: usize) {
        let side = n % 2;
        let own = [n as u8];
        let eden = eden(self.shards[side].ok(start(self.directories[side], Some(inline_span(0, &own)))));
        let Some(at) = pick(&self.files, n).filter(|_| n > 32) else { return self.link(&eden, own.to_vec()) };
        let lender = self.files[at].0;
        let contents = [&self.files[at].1, &own[..]].concat();
        self.shards[side].ok(extend(&eden, &[lender], None));
        self.sent.push(Sent::Lend(pb::Loan { lender, borrower: eden.file }));
        self.writers.push(Writer { eden, lender, contents, has_pieces: false });
    }

    /// Tries a writer's next request, even if it has no receipt yet.
    fn advance_writer(&mut self, mut writer: Writer) {
        if writer.has_pieces {
            return self.link(&writer.eden, writer.contents);
        }
        let (borrowed, own) = writer.contents.split_at(writer.contents.len() - 1);
        let pieces = new_pieces(&[piece(writer.lender, 0, borrowed), piece(0, 0, own)], &self.receipts);
        writer.has_pieces = self.shard(writer.eden.file).one(extend(&writer.eden, &[], pieces)).1.is_ok();
        self.writers.push(writer);
    }

    fn link(&mut self, eden: &pb::EdenReply, contents: Vec<u8>) {
        let file = eden.file;
        let directory = self.directories[side_of(eden.file)];
        let Op::LinkEden(op) = publish(eden, None, &file.to_string(), contents.len() as u64, crc(&contents))
        else {
            unreachable!()
        };
        self.shard(file).ok(Op::LinkEden(pb::LinkEden { directory, ..op }));
        self.files.push((file, contents));
        self.named.push(file);
    }

    fn deliver(&mut self, sent: Sent) {
        let (to, op) = match sent {
            Sent::Lend(loan) => (loan.lender, lend(loan.lender, loan.borrower)),
            Sent::Return(loan) => {
                self.sent.push(Sent::Forget(loan));
                (loan.lender, give_back(loan.lender, loan.borrower))
            }
            Sent::Forget(loan) => (loan.file, forget(loan)),
            Sent::ReturnByFsck(loan) => (loan.lender, give_back(loan.lender, loan.borrower)),
        };
        if let Answer::Lend(reply) = self.shard(to).ok(op) {
            self.receipts.extend(reply.receipts);
        }
    }

    fn look_for_garbage(&mut self) {
        for shard in &self.shards {
            self.sent.extend(shard.garbage_loans().into_iter().map(Sent::Return));
            let is_over = |loan: &pb::Loan| {
                self.shards[side_of(loan.borrower)].loan_state(loan.lender, loan.borrower)
                    == pb::LoanState::Over
            };
            self.sent.extend(shard.check_all().lent.into_iter().filter(is_over).map(Sent::ReturnByFsck));
        }
    }

    fn abandon_writer(&mut self, n: usize) -> Option<()> {
        let writer = self.writers.remove(pick(&self.writers, n)?);
        self.shard(writer.eden.file).ok(abandon(&writer.eden));
        Some(())
    }

    fn purge(&mut self, n: usize) -> Option<()> {
        let file = self.named.remove(pick(&self.named, n)?);
        self.shards[side_of(file)].destroy(self.directories[side_of(file)], &file.to_string());
        Some(())
    }

    /// Performs one action. Returns `None` if there is nothing to apply it to.
    fn step(&mut self, action: u8, n: usize) -> Option<()> {
        match action {
            0..3 => self.begin(n),
            3..9 => {
                let writer = self.writers.remove(pick(&self.writers, n)?);
                self.advance_writer(writer);
            }
            9..15 => self.deliver(self.sent[pick(&self.sent, n)?]),
            15 => self.abandon_writer(n)?,
            16..18 => self.purge(n)?,
            18 => self.look_for_garbage(),
            _ => {
                let (file, contents) = self.files[pick(&self.files, n)?].clone();
                self.shard(file).stat(file)?;
                self.shard(file).make_plain(file, &contents);
            }
        }
        Some(())
    }

    fn verify(&self) {
        for (file, expected) in self.files.iter().filter(|(file, _)| self.named.contains(file)) {
            assert_eq!(&contents(&self.shards, *file), expected);
        }
        let checks = [0, 1].map(|side| self.shards[side].check_all());
        for (side, check) in checks.iter().enumerate() {
            assert!(check.findings.is_empty() && check.unlent.is_empty(), "{check:?}");
            for loan in check.borrowed.iter().filter(|loan| loan.state() == pb::LoanState::Needed) {
                assert!(
                    checks[1 - side]
                        .lent
                        .contains(&pb::Loan { lender: loan.lender, borrower: loan.borrower })
                );
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..Default::default() })]

    #[test]
    #[ignore = "in the full suite"]
    fn no_request_order_loses_or_leaks_a_file(steps in prop::collection::vec((0u8..20, 0usize..256), 1..200)) {
        let mut world = World::new();
        for (action, n) in steps {
            world.step(action, n);
            world.verify();
        }
        while world.abandon_writer(0).or_else(|| world.purge(0)).is_some() {}
        // Each round frees at least one file of every chain.
        for _ in 0..=world.files.len() + 1 {
            while let Some(sent) = world.sent.pop() {
                world.deliver(sent);
            }
            world.look_for_garbage();
        }
        world.shards.iter_mut().for_each(Shard::verify_empty);
    }
}
