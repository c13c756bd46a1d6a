//! Serves the goal and health-code runbooks. They are embedded in the binary so that they are
//! available during an incident.

use super::filters;
use super::layout::{PageLayout, PageResult, page};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::extract::Path;
use include_dir::{Dir, include_dir};
use pulldown_cmark::{CowStr, Event, Options, Parser, Tag, TagEnd, html};

static GOAL_RUNBOOKS: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../../../docs/goals");
static HEALTH_RUNBOOKS: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../../../docs/runbook");

/// Markdown source of `/help`.
const INDEX: &str = "\
# Runbooks

- [Health codes](runbook/README.md): what each code means and how to clear it.
- [Goals](goals/README.md): what each built-in goal checks and how to repair it by hand.

The full documentation is in the `docs` directory of the source distribution.
";

#[derive(Template)]
#[template(path = "help.html")]
struct HelpPage {
    layout: PageLayout,
    path: String,
    title: String,
    text: String,
}

/// `GET /help`
pub async fn index(user: UiUser) -> PageResult {
    show(user, Path("README".to_owned())).await
}

/// `GET /help/{page}`: for example `runbook/GOAL_BROKEN` or `goals/NAME`.
pub async fn show(user: UiUser, Path(path): Path<String>) -> PageResult {
    let path = path.trim_end_matches(".md").to_owned();
    let not_found = || {
        ApiError::not_found(format!("help page {path:?} not found"))
            .hint("see /help for a list of pages")
    };
    let text = page_source(&path).ok_or_else(not_found)?;
    let title = text.lines().next().unwrap_or_default().trim_start_matches("# ").to_owned();
    page(&HelpPage {
        layout: PageLayout::new("/help", &user),
        text: render_markdown(text, &path),
        path,
        title,
    })
}

/// Whether a help page exists.
pub fn page_exists(path: &str) -> bool {
    page_source(path).is_some()
}

fn page_source(path: &str) -> Option<&'static str> {
    let (directory, name) = match path.split_once('/') {
        Some(("goals", name)) => (&GOAL_RUNBOOKS, name),
        Some(("runbook", name)) => (&HEALTH_RUNBOOKS, name),
        _ => return (path == "README").then_some(INDEX),
    };
    directory.get_file(format!("{name}.md"))?.contents_utf8()
}

/// Renders Markdown as HTML. Raw HTML is escaped even though the source is trusted.
fn render_markdown(text: &str, path: &str) -> String {
    // Links that leave the runbooks become plain text. An end tag has no target, so this stack
    // records whether its start tag was kept.
    let mut kept_links = Vec::new();
    let events = Parser::new_ext(text, Options::ENABLE_TABLES).filter_map(|event| match event {
        Event::Start(Tag::Link { link_type, dest_url, title, id }) => {
            let target = resolve_link(&dest_url, path);
            kept_links.push(target.is_some());
            target.map(|to| {
                Event::Start(Tag::Link { link_type, dest_url: CowStr::from(to), title, id })
            })
        }
        Event::End(TagEnd::Link) => kept_links.pop().unwrap_or(false).then_some(event),
        Event::Html(text) | Event::InlineHtml(text) => Some(Event::Text(text)),
        _ => Some(event),
    });

    let mut page = String::new();
    html::push_html(&mut page, events);
    // Make wide tables scrollable, including by keyboard.
    page.replace(
        "<table>",
        "<div class=\"wide\" role=\"region\" aria-label=\"Table\" tabindex=\"0\"><table>",
    )
    .replace("</table>", "</table></div>")
}

/// Resolves a relative link to a help URL, or returns `None` if the target is not a help page.
fn resolve_link(link: &str, from: &str) -> Option<String> {
    let (file, fragment) = match link.split_once('#') {
        Some((file, fragment)) => (file, Some(fragment)),
        None => (link, None),
    };
    if file.is_empty() {
        return fragment.map(|fragment| format!("#{fragment}"));
    }

    let mut segments: Vec<&str> = from.split('/').collect();
    segments.pop();
    for segment in file.split('/') {
        match segment {
            ".." => {
                segments.pop()?;
            }
            "." | "" => {}
            segment => segments.push(segment),
        }
    }

    let path = segments.join("/");
    let path = path.strip_suffix(".md").unwrap_or(&path);
    page_exists(path).then(|| format!("/help/{path}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_api_types::HealthCode;

    #[test]
    fn every_health_code_has_embedded_runbook() {
        for code in HealthCode::ALL {
            assert!(page_exists(&format!("runbook/{code}")), "{code}");
        }
    }

    #[test]
    fn index_links_to_both_runbook_lists() {
        let page = render_markdown(INDEX, "README");
        assert!(
            page.contains("\"/help/runbook/README\"") && page.contains("\"/help/goals/README\""),
            "{page}"
        );
    }

    #[test]
    fn resolves_internal_links_and_strips_external_ones() {
        assert_eq!(
            resolve_link("GOAL_BROKEN.md", "runbook/README").as_deref(),
            Some("/help/runbook/GOAL_BROKEN")
        );
        assert_eq!(
            resolve_link("../runbook/README.md#x", "goals/README").as_deref(),
            Some("/help/runbook/README")
        );
        assert_eq!(resolve_link("../../repairs/rebalance.toml", "goals/disks-balance"), None);
        assert_eq!(resolve_link("../architecture.md", "runbook/README"), None);
        assert_eq!(resolve_link("https://example.org/", "README"), None);
        let page = render_markdown("[a](https://example.org) <b>x</b>", "README");
        assert_eq!(page, "<p>a &lt;b&gt;x&lt;/b&gt;</p>\n");
    }
}
