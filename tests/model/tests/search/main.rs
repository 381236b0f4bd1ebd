//! Exhaustive searches of the model's states, both with all rules enabled and with individual rules disabled.

mod protocol;
mod teeth;
