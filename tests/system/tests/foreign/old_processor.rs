//! Checks that blocks can be encoded and rebuilt on any x86-64 processor, not only on ones like the test
//! machine's.

use eggs_client_core::code::Code;

const DATA: usize = 4;
const PARITY: usize = 2;
/// Cell size that is not a multiple of the SIMD vector size.
const CELL_BYTES: usize = 50_001;

#[test]
fn blocks_are_made_and_rebuilt() {
    let cell = |n: usize| (0..CELL_BYTES).map(|at| (at * (2 * n + 3) / 8) as u8).collect::<Vec<u8>>();
    let data: Vec<Vec<u8>> = (0..DATA).map(cell).collect();
    let mut parity = vec![vec![0; CELL_BYTES]; PARITY];
    let code = Code::new(DATA, PARITY).unwrap();
    let cells: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
    code.encode(&cells, &mut parity.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>()).unwrap();
    let there = [(2, &data[2][..]), (3, &data[3]), (4, &parity[0]), (5, &parity[1])];
    assert!(code.rebuild(&there, &[0, 1]).unwrap() == data[..2]);
}

/// Emulates a processor from 2008.
#[cfg(target_arch = "x86_64")]
#[test]
fn erasure_coding_works_on_an_old_processor() {
    let mut emulated = std::process::Command::new("qemu-x86_64");
    emulated.args(["-cpu", "Nehalem"]).arg(std::env::current_exe().unwrap());
    let test = "foreign::old_processor::blocks_are_made_and_rebuilt";
    let output = emulated.args(["--exact", test]).output().expect("qemu-x86_64");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("1 passed"), "{}: {said}", output.status);
}
