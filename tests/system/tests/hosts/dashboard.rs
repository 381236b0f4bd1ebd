//! The API of the dashboard, as a browser uses it.

mod access;
mod answer;
pub mod browser;
mod description;
mod files;
mod links;
mod member;
