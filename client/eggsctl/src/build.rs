//! How this program was built.

/// What a development build says about itself where speed matters.
pub const NOTICE: Option<&str> = match cfg!(debug_assertions) {
    true => Some(
        "for development, and several times slower than a release. For real data and measurements: cargo build --release",
    ),
    false => None,
};
