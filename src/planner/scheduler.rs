//! The repair scheduler: orders, throttles and admits findings. No I/O.
//!
//! One call decides one dispatch round. Each ready finding gets exactly one decision: a plan, a
//! deferral, or an attempt to preempt first. Usage of limits is recomputed from the live attempts
//! in every round.

pub mod admit;
mod limits;
mod order;
pub mod oscillation;

pub use admit::{Admission, DEPRIORITIZE_AFTER, SchedulerInput, admit};
