//! Tests that run other projects' programs against EggsFS.

mod chromium;
mod cloud;
mod completion;
mod s3;
