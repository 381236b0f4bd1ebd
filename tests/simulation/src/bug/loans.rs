//! Shard bugs in pieces and loans (references to another file's bytes).

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::{InodeId, pb};
use eggs_shard_core::schema::{FILE, Key, LOAN, file_key, id_key, loan_key, pieces_key};
use prost::Message;

use super::{row, rows};

/// Implements [`super::Bug::SwapBringsPieces`]: a restriped file borrows its contents from a copy that itself
/// borrows them from that file.
pub(super) fn borrow_back<T: Table + ?Sized>(tx: &mut Tx<'_, T>, file: InodeId) -> Result<(), TableError> {
    let found = row::<pb::FileRow, _>(tx, &file_key(file))?;
    let Some(mut plain) = found.filter(|row| row.composition.is_none()) else { return Ok(()) };
    let size = plain.size;
    let crc = plain.crc;
    for (key, _) in rows(tx, &id_key(LOAN, file.0))? {
        let Some(Key::Loan(_, copy)) = Key::parse(&key) else { continue };
        if row(tx, &file_key(copy))?.is_none_or(|row: pb::FileRow| (row.size, row.crc) != (size, crc)) {
            continue;
        }
        let pieces = vec![pb::Piece { size, crc, lender: copy.0, ..Default::default() }];
        tx.put(pieces_key(file, size - 1), pb::PiecesRow { offset: 0, pieces }.encode_to_vec())?;
        tx.put(loan_key(copy, file), Vec::new())?;
        plain.lenders = vec![copy.0];
        plain.composition = Some(pb::Composition {
            pieces: 1,
            size,
            crc,
            own_size: size,
            own_crc: crc,
            ..Default::default()
        });
        return tx.put(file_key(file), plain.encode_to_vec());
    }
    Ok(())
}

/// Returns the loans of purged files that other files still borrow from, for [`super::Bug::ReturnEarly`].
pub(crate) fn of_nameless(view: &dyn Table) -> Vec<pb::GarbageLoan> {
    let mut loans = Vec::new();
    for (key, value) in view.page(&[FILE], &[FILE + 1], super::ROWS_MAX).unwrap_or_default() {
        if let (Some(Key::File(InodeId(file))), Ok(row)) = (Key::parse(&key), pb::FileRow::decode(value))
            && row.nameless
        {
            loans.extend(row.lenders.iter().map(|&lender| pb::GarbageLoan { file, lender, borrower: file }));
        }
    }
    loans
}
