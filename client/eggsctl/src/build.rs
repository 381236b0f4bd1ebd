//! How this program was built.

/// What a development build says about itself where speed matters.
pub const NOTICE: Option<&str> = if cfg!(debug_assertions) {
    Some(
        "for development, and slow. For real data and measurements, use target/release/eggsctl from `cargo build --release`",
    )
} else {
    None
};
