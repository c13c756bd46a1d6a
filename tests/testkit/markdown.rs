//! Reads the code blocks of the documentation, so that tests run what its readers copy.

/// A fenced code block.
pub struct Block<'a> {
    /// The text between the previous block and this one.
    pub prose: &'a str,
    pub language: &'a str,
    pub code: &'a str,
}

/// Returns the code blocks of `text`, in order.
pub fn blocks(text: &str) -> impl Iterator<Item = Block<'_>> {
    let mut parts = text.split("```");
    std::iter::from_fn(move || {
        let prose = parts.next()?;
        let (language, code) = parts.next()?.split_once('\n').expect("a fence ends its line");
        Some(Block { prose, language, code })
    })
}

/// Returns the contents of the code blocks in one language.
pub fn code<'a>(text: &'a str, language: &str) -> Vec<&'a str> {
    blocks(text).filter(|block| block.language == language).map(|block| block.code).collect()
}

/// Returns `text` without its code blocks.
pub fn prose(text: &str) -> String {
    text.split("```").step_by(2).collect()
}

/// Returns the second-level section whose heading starts with `heading`.
#[track_caller]
pub fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    page.split("\n## ").find(|section| section.starts_with(heading)).expect(heading)
}
