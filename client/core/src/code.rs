//! Reed–Solomon over GF(2^8): the code of the `reed-solomon-erasure` crate (Backblaze's matrix).
//!
//! The matrix and the arithmetic come from that crate. Rebuilding is implemented here, because the crate
//! needs every shard to be mutable, so all existing cells would have to be copied to compute a missing one.
//! The sums for encoding and rebuilding are computed in [`eggs_galois`].

use eggs_proto::limits::{DATA_BLOCKS_MAX, PARITY_BLOCKS_MAX};
use reed_solomon_erasure::galois_8::{self, ReedSolomon};

/// Number of bytes of each cell that are processed at a time, so that the pieces of all cells stay in the
/// nearest CPU caches.
const PIECE: usize = 16 << 10;

/// The reason why cells cannot be computed. This is always a bug in the caller, or a layout that was not
/// validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CodeError {
    #[error("({0}, {1}) blocks cannot be encoded")]
    Parameters(usize, usize),
    #[error("the cells differ in length, are too few, or have invalid indexes")]
    Cells,
}

/// An erasure code with `data` + `parity` cells. Any `data` of the cells determine the others.
#[derive(Debug)]
pub struct Code {
    data: usize,
    parity: usize,
    /// The coding matrix. Row p holds the coefficient of each data cell in parity cell p.
    rows: Vec<Vec<u8>>,
}

impl Code {
    /// Creates a code. `data` and `parity` must be at least 1.
    pub fn new(data: usize, parity: usize) -> Result<Code, CodeError> {
        let wrong = CodeError::Parameters(data, parity);
        if data > DATA_BLOCKS_MAX as usize || parity > PARITY_BLOCKS_MAX as usize {
            return Err(wrong);
        }
        let codec = ReedSolomon::new(data, parity).map_err(|_| wrong)?;
        // Encoding the unit vectors gives the matrix's columns.
        let mut rows = vec![vec![0; data]; parity];
        for column in 0..data {
            let unit: Vec<[u8; 1]> = (0..data).map(|n| [u8::from(n == column)]).collect();
            let mut image = vec![[0u8; 1]; parity];
            codec.encode_sep(&unit, &mut image).map_err(|_| wrong)?;
            for (row, [value]) in rows.iter_mut().zip(image) {
                row[column] = value;
            }
        }
        Ok(Code { data, parity, rows })
    }

    /// Fills the parity cells of one stripe.
    pub fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<(), CodeError> {
        let length = data.first().map_or(0, |cell| cell.len());
        let sound = data.len() == self.data
            && parity.len() == self.parity
            && data.iter().all(|cell| cell.len() == length)
            && parity.iter().all(|cell| cell.len() == length);
        if !sound {
            return Err(CodeError::Cells);
        }
        // Each piece of the data is read once for all parity cells.
        for at in (0..length).step_by(PIECE) {
            let piece = at..length.min(at + PIECE);
            let data: Vec<&[u8]> = data.iter().map(|cell| &cell[piece.clone()]).collect();
            for (row, parity) in self.rows.iter().zip(&mut *parity) {
                eggs_galois::sum_of_products(row, &data, &mut parity[piece.clone()]);
            }
        }
        Ok(())
    }

    /// Computes one parity cell of a stripe. `number` counts the parity cells from 0.
    pub(crate) fn parity_cell(&self, data: &[&[u8]], number: usize) -> Result<Vec<u8>, CodeError> {
        let length = data.first().map_or(0, |cell| cell.len());
        let sound = data.len() == self.data && data.iter().all(|cell| cell.len() == length);
        let row = self.rows.get(number).filter(|_| sound).ok_or(CodeError::Cells)?;
        let mut cell = vec![0; length];
        eggs_galois::sum_of_products(row, data, &mut cell);
        Ok(cell)
    }

    /// Computes the data or parity cells whose indexes are in `wanted`. `there` lists existing cells with
    /// their indexes, and must have exactly as many cells as the code has data cells.
    pub fn rebuild(&self, there: &[(usize, &[u8])], wanted: &[usize]) -> Result<Vec<Vec<u8>>, CodeError> {
        let length = there.first().map_or(0, |(_, cell)| cell.len());
        let sound = there.len() == self.data
            && there.iter().all(|(n, cell)| *n < self.data + self.parity && cell.len() == length)
            && wanted.iter().all(|&n| n < self.data + self.parity);
        if !sound {
            return Err(CodeError::Cells);
        }
        let matrix = there.iter().map(|&(n, _)| self.row(n)).collect();
        let inverse = invert(matrix).ok_or(CodeError::Cells)?;
        let factors = |cell: usize| match cell.checked_sub(self.data) {
            Some(parity) => times(&self.rows[parity], &inverse),
            None => inverse[cell].clone(),
        };
        Ok(wanted.iter().map(|&cell| combine(&factors(cell), there, length)).collect())
    }

    fn row(&self, cell: usize) -> Vec<u8> {
        match cell.checked_sub(self.data) {
            Some(parity) => self.rows[parity].clone(),
            None => (0..self.data).map(|n| u8::from(n == cell)).collect(),
        }
    }
}

/// Multiplies a row vector by a matrix.
fn times(row: &[u8], matrix: &[Vec<u8>]) -> Vec<u8> {
    let column = |n: usize| row.iter().zip(matrix).fold(0, |sum, (&a, line)| sum ^ galois_8::mul(a, line[n]));
    (0..row.len()).map(column).collect()
}

/// Returns the sum of the cells, each multiplied by its factor.
fn combine(factors: &[u8], cells: &[(usize, &[u8])], length: usize) -> Vec<u8> {
    let needed = factors.iter().zip(cells).filter(|(factor, _)| **factor != 0);
    let (factors, cells): (Vec<u8>, Vec<&[u8]>) = needed.map(|(&factor, &(_, cell))| (factor, cell)).unzip();
    let mut sum = vec![0; length];
    eggs_galois::sum_of_products(&factors, &cells, &mut sum);
    sum
}

/// Inverts a matrix by Gauss–Jordan elimination. Returns `None` if it is singular, which happens when a cell
/// is given twice.
fn invert(mut matrix: Vec<Vec<u8>>) -> Option<Vec<Vec<u8>>> {
    let size = matrix.len();
    for (n, row) in matrix.iter_mut().enumerate() {
        row.extend((0..size).map(|column| u8::from(column == n)));
    }
    for column in 0..size {
        let pivot = (column..size).find(|&row| matrix[row][column] != 0)?;
        matrix.swap(column, pivot);
        let factor = galois_8::div(1, matrix[column][column]);
        for value in &mut matrix[column] {
            *value = galois_8::mul(*value, factor);
        }
        let pivot_row = matrix[column].clone();
        for (n, row) in matrix.iter_mut().enumerate() {
            let factor = row[column];
            if n != column && factor != 0 {
                for (value, pivot) in row.iter_mut().zip(&pivot_row) {
                    *value ^= galois_8::mul(factor, *pivot);
                }
            }
        }
    }
    Some(matrix.into_iter().map(|mut row| row.split_off(size)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn wrong_arguments_are_errors() {
        assert!(Code::new(0, 1).is_err());
        assert!(Code::new(17, 1).is_err());
        assert!(Code::new(4, 17).is_err());
        let code = Code::new(2, 1).unwrap();
        assert_eq!(code.rebuild(&[(0, b"a")], &[1]), Err(CodeError::Cells));
        assert_eq!(code.rebuild(&[(0, b"a"), (0, b"a")], &[1]), Err(CodeError::Cells));
        assert_eq!(code.rebuild(&[(0, b"a"), (3, b"a")], &[1]), Err(CodeError::Cells));
        assert_eq!(code.rebuild(&[(0, b"a"), (2, b"aa")], &[1]), Err(CodeError::Cells));
    }

    #[test]
    fn golden_parity() {
        // Parity stays on disks indefinitely, so changing the matrix would lose every file.
        let code = Code::new(4, 2).unwrap();
        let mut parity = [[0u8; 2]; 2];
        let [a, b] = &mut parity;
        code.encode(&[&[1, 0], &[2, 0], &[3, 0], &[4, 255]], &mut [a, b]).unwrap();
        assert_eq!(parity, GOLDEN);
    }
    const GOLDEN: [[u8; 2]; 2] = [[69, 144], [94, 168]];

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// Checks CL-2 for one stripe: any `data` cells determine the others.
        #[test]
        #[ignore = "in the full suite"]
        fn any_data_cells_rebuild_the_others(data in 1..=16usize, parity in 1..=16usize, length in 1..40_000usize,
                                     seed in any::<u64>()) {
            let mut state = seed | 1;
            let mut random = || { state ^= state << 13; state ^= state >> 7; state ^= state << 17; state };
            let cells: Vec<Vec<u8>> =
                (0..data).map(|_| (0..length).map(|_| random() as u8).collect()).collect();
            let mut coded = vec![vec![0u8; length]; parity];
            let code = Code::new(data, parity).unwrap();
            let slices: Vec<&[u8]> = cells.iter().map(Vec::as_slice).collect();
            code.encode(&slices, &mut coded.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>()).unwrap();
            let mut left: Vec<(usize, &[u8])> =
                slices.iter().copied().chain(coded.iter().map(Vec::as_slice)).enumerate().collect();
            while left.len() > data {
                left.swap_remove(random() as usize % left.len());
            }
            let wanted: Vec<usize> = (0..data + parity).collect();
            let all: Vec<Vec<u8>> = cells.iter().chain(&coded).cloned().collect();
            prop_assert_eq!(code.rebuild(&left, &wanted).unwrap(), all);
        }
    }
}
