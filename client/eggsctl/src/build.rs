//! Information about how this program was built.

/// The warning that a development build prints where performance matters.
pub const NOTICE: Option<&str> = if cfg!(debug_assertions) {
    Some(
        "a slow development build. For real data and measurements, use target/release/eggsctl from `cargo build --release`",
    )
} else {
    None
};
