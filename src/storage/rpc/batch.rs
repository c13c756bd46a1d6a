//! Both ends of a [`Batch`](trued_model::wire::calls::Batch).
//!
//! A member is an ordinary HTTP request with an ordinary response. Only its transport differs, so
//! grants, timeouts, retries and errors need no code here.

mod client;
mod server;

pub use client::Batches;
pub use server::route;
