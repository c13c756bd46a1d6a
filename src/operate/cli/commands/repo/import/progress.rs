//! Shows the progress of an upload: a bar on a terminal, otherwise one line per phase.

use crate::output::format_rounded_size;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use std::io::IsTerminal as _;
use std::sync::LazyLock;
use trued_model::ByteSize;

/// The bars of all running uploads. They are drawn on stderr if that is a terminal.
static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Hides the bars while `print` writes to the terminal.
pub fn without_bars(print: impl FnOnce()) {
    BARS.suspend(print);
}

#[derive(Debug)]
pub struct ImportProgress {
    name: String,
    bar: ProgressBar,
    /// Whether to print lines instead of a bar, because stderr is not a terminal.
    plain: bool,
}

impl ImportProgress {
    /// Starts the display. `total` is an estimate.
    pub fn new(name: &str, total: ByteSize) -> Self {
        let plain = !std::io::stderr().is_terminal();
        let bar = BARS.add(ProgressBar::new(total.as_u64()));
        let style = ProgressStyle::with_template(
            "{prefix} {bar:24} {bytes}/{total_bytes} {bytes_per_sec} {eta} {msg}",
        );
        if let Ok(style) = style {
            bar.set_style(style);
        }
        bar.set_prefix(name.to_owned());
        if plain {
            eprintln!("{name}: about {} to copy", format_rounded_size(total));
        }
        Self { name: name.to_owned(), bar, plain }
    }

    pub fn finish(&self) {
        self.bar.finish_and_clear();
    }

    pub fn set_sent(&self, bytes: u64) {
        // The total is only an estimate, so the upload can exceed it.
        if self.bar.length().is_some_and(|length| length < bytes) {
            self.bar.set_length(bytes);
        }
        self.bar.set_position(bytes);
    }

    pub fn phase(&self, phase: &str) {
        self.bar.set_message(phase.to_owned());
        if self.plain {
            eprintln!("{}: {phase}", self.name);
        }
    }
}

impl Drop for ImportProgress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
