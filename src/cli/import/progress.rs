//! Import progress on stderr: a progress bar on a terminal, plain lines otherwise.

use super::super::output::size;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::io::IsTerminal as _;

/// Progress display for one repository.
#[derive(Debug)]
pub struct ImportProgress {
    name: String,
    bar: ProgressBar,
    plain: bool,
}

impl ImportProgress {
    /// Starts the display. `total` is an estimate in bytes.
    #[must_use]
    pub fn new(name: &str, total: i64) -> Self {
        let plain = !std::io::stderr().is_terminal();
        let target = if plain { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let bar = ProgressBar::with_draw_target(Some(u64::try_from(total).unwrap_or_default()), target);
        let style = ProgressStyle::with_template(
            "{prefix} {bar:24} {bytes}/{total_bytes} {bytes_per_sec} {eta} {msg}",
        );
        if let Ok(style) = style {
            bar.set_style(style);
        }
        bar.set_prefix(name.to_owned());
        if plain {
            eprintln!("{name}: about {} to copy", size(total));
        }
        Self { name: name.to_owned(), bar, plain }
    }

    /// Sets the number of bytes sent so far.
    pub fn set_sent(&self, bytes: u64) {
        if self.bar.length().is_some_and(|length| length < bytes) {
            self.bar.set_length(bytes);
        }
        self.bar.set_position(bytes);
    }

    /// Sets the current phase.
    pub fn phase(&self, phase: &str) {
        self.bar.set_message(phase.to_owned());
        if self.plain {
            eprintln!("{}: {phase}", self.name);
        }
    }

    /// Prints a warning without disturbing the bar.
    pub fn warn(&self, text: &str) {
        self.bar.suspend(|| eprintln!("{}: {text}", self.name));
    }

    /// Clears the bar.
    pub fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

impl Drop for ImportProgress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
