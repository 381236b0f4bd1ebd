//! Searches of all states of the model: with all rules, and with one switched off.

mod protocol;
mod teeth;
