//! The parameters and headers of a request: media types, pagination and conditions.

use std::borrow::Cow;

use axum::http::{HeaderMap, HeaderName, Uri, header};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use trued_model::wire::content::{GitBytes, MAX_PAGE_SIZE, Page, Paged};

use super::links::escape;
use crate::service::ContentError;

pub(super) const DEFAULT_PAGE_SIZE: usize = 30;
/// The default size of a list that GitHub does not paginate, so that its clients look for no link.
pub(super) const WHOLE_LIST: usize = MAX_PAGE_SIZE;
/// Keeps the number of skipped items within what git accepts.
const MAX_PAGE_NUMBER: usize = 1_000_000;
/// The most items that are read only to count them.
pub(super) const MAX_COUNTED: usize = 1_000;
/// The `last` page of a list of unknown length. A client that counts up to it has read the whole
/// list, or gets an error there. Only a client that follows links gets past it.
const PAGE_BOUND: usize = 1_000;
/// The characters at which clients split a `Link` header.
const LINK_ESCAPES: &AsciiSet = &CONTROLS.add(b'<').add(b'>').add(b'"').add(b',').add(b';');

/// A request without its body.
pub(super) struct ApiRequest {
    /// The URL at which the client reaches the routers.
    pub(super) base_url: String,
    /// Whether this router lets anonymous clients read every repository.
    pub(super) allows_anonymous_reads: bool,
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
    /// The last parameter of the route's path.
    pub(super) argument: Vec<u8>,
}

/// The representation that `Accept` requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Media {
    Json,
    Raw,
    Object,
    Sha,
    Diff,
    /// A patch or HTML, for which a client must not mistake JSON.
    Unsupported,
}

/// What follows a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rest {
    Nothing,
    /// Contains the length of the whole list.
    Counted(usize),
    Uncounted,
}

impl Rest {
    pub(super) const fn new(has_more: bool, total: Option<usize>) -> Self {
        match total {
            _ if !has_more => Self::Nothing,
            Some(total) => Self::Counted(total),
            None => Self::Uncounted,
        }
    }
}

/// Clients count a list by asking for its first item and reading the number of the last page.
pub(super) const fn asks_for_count(page: Page) -> bool {
    page.skip == 0 && page.limit == 1
}

/// Extends `page` far enough to count a short list. Some clients loop up to the number in `last`.
pub(super) fn counting_range(page: Page) -> Page {
    Page { limit: page.limit.max(MAX_COUNTED.saturating_sub(page.skip)), ..page }
}

/// Returns `page` and what follows it, from items that start with it and may go beyond it.
pub(super) fn cut_page<T>(page: Page, found: Paged<T>) -> (Vec<T>, Rest) {
    let Paged { mut items, has_more } = found;
    let total = (!has_more).then_some(page.skip + items.len());
    let rest = Rest::new(has_more || items.len() > page.limit, total);
    items.truncate(page.limit);
    (items, rest)
}

impl ApiRequest {
    pub(super) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    /// Returns a query parameter, unless it is absent or empty.
    pub(super) fn bytes(&self, name: &str) -> Option<Vec<u8>> {
        self.values(name).next()
    }

    /// Returns the values of a repeated parameter that are not empty.
    pub(super) fn values(&self, name: &str) -> impl Iterator<Item = Vec<u8>> {
        let given = self.pairs().filter(move |(key, value)| *key == name && !value.is_empty());
        given.map(|(_, value)| percent_decode_str(&value.replace('+', " ")).collect())
    }

    /// Returns whether a parameter is true. Its name alone means that it is.
    pub(super) fn flag(&self, name: &str) -> Result<bool, ContentError> {
        match self.text(name).map(|text| text.to_ascii_lowercase()).as_deref() {
            None => Ok(self.has(name)),
            Some("true" | "1") => Ok(true),
            Some("false" | "0") => Ok(false),
            Some(_) => Err(ContentError::Invalid(format!("{name} must be true or false"))),
        }
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        self.bytes(name).map(|value| String::from_utf8_lossy(&value).into_owned())
    }

    /// Whether a GET of the route with this path names its revision by a full object ID.
    pub(super) fn is_pinned(&self, path: &str) -> bool {
        let revision = match path.strip_prefix("/repos/{owner}/{repo}/").unwrap_or_default() {
            "contents" | "contents/{path}" | "readme" | "readme/{dir}" => self.bytes("ref"),
            "commits" => self.bytes("sha"),
            "commits/{ref}" | "tarball/{ref}" | "zipball/{ref}" => Some(self.argument.clone()),
            path => path.ends_with("_sha}").then(|| self.argument.clone()),
        };
        revision
            .is_some_and(|id| matches!(id.len(), 40 | 64) && id.iter().all(u8::is_ascii_hexdigit))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.pairs().any(|(key, _)| key == name)
    }

    /// Returns the revision in a query parameter, or else the default branch.
    pub(super) fn revision(&self, name: &str) -> GitBytes {
        self.bytes(name).map_or_else(|| GitBytes::from("HEAD"), GitBytes)
    }

    pub(super) fn header_items(&self, name: HeaderName) -> impl Iterator<Item = &str> {
        let values = self.headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).map(str::trim)
    }

    /// Recognizes `application/vnd.github[.v3].FORMAT[+json]`. Everything else means JSON.
    pub(super) fn media(&self) -> Media {
        let parse = |item: &str| {
            let format = item.strip_prefix("application/vnd.github")?.split([';', '+']).next()?;
            match format.trim_end().rsplit('.').next()? {
                "raw" => Some(Media::Raw),
                "object" => Some(Media::Object),
                "sha" => Some(Media::Sha),
                "diff" => Some(Media::Diff),
                "patch" | "html" => Some(Media::Unsupported),
                _ => None,
            }
        };
        self.header_items(header::ACCEPT).find_map(parse).unwrap_or(Media::Json)
    }

    /// Whether `If-None-Match` names `etag`, by weak comparison.
    pub(super) fn has_cached(&self, etag: &str) -> bool {
        let etag = etag.trim_start_matches("W/");
        self.header_items(header::IF_NONE_MATCH)
            .any(|item| item == "*" || item.trim_start_matches("W/") == etag)
    }

    /// Returns `None` for zero too.
    pub(super) fn number(&self, name: &str) -> Result<Option<usize>, ContentError> {
        let invalid = |_| ContentError::Invalid(format!("{name} must be a positive number"));
        let number = self.text(name).map(|text| text.parse::<usize>()).transpose();
        Ok(number.map_err(invalid)?.filter(|number| *number > 0))
    }

    /// Returns the range that `page` and `per_page` select.
    pub(super) fn page(&self, default_size: usize) -> Result<Page, ContentError> {
        if self.text("link").as_deref() == Some("bound") {
            let message = "the length of this list is not known: follow the links to the next page";
            return Err(ContentError::Invalid(message.to_owned()));
        }
        let limit = self.number("per_page")?.unwrap_or(default_size).min(MAX_PAGE_SIZE);
        let number = self.number("page")?.unwrap_or(1);
        if number > MAX_PAGE_NUMBER {
            return Err(ContentError::Invalid(format!("page must not exceed {MAX_PAGE_NUMBER}")));
        }
        Ok(Page { skip: (number - 1) * limit, limit })
    }

    /// Returns the cursor of a `next` link. It is valid only for the page of that link, because a
    /// client that changed only the number would get the same items forever.
    pub(super) fn cursor(&self, page: Page) -> Result<Option<String>, ContentError> {
        let Some(after) = self.text("after") else { return Ok(None) };
        let prefix = format!("{}.", page.skip / page.limit + 1);
        let cursor = after.strip_prefix(&prefix).ok_or_else(|| {
            let message = "after does not belong to this page: omit it, or follow the Link header";
            ContentError::Invalid(message.to_owned())
        })?;
        Ok(Some(cursor.to_owned()))
    }

    /// Returns what a scan of repositories must look for to serve `page`.
    pub(super) fn scan_range(&self, page: Page) -> Page {
        match self.bytes("after") {
            Some(_) => Page { skip: 0, ..page },
            None if asks_for_count(page) => Page { limit: MAX_COUNTED, ..page },
            None => page,
        }
    }

    /// Returns the items and the `Link` header of `page`, from a scan of [`Self::scan_range`] that
    /// may have stopped early.
    pub(super) fn finish_scan<T>(
        &self,
        page: Page,
        found: Paged<T>,
        cursor: impl FnOnce(&T) -> String,
    ) -> Result<(Vec<T>, Option<String>), ContentError> {
        // Any client may take an empty page for the last. One that counts pages, also a short one.
        let needed = if self.bytes("after").is_some() { 1 } else { page.limit };
        if found.has_more && found.items.len() < needed {
            let message = "too many repositories must be examined to fill this page: follow the \
                           Link header from a first page with a smaller per_page, or use a token \
                           whose patterns start with more of the name";
            return Err(ContentError::TooLarge(message.to_owned()));
        }
        let (items, rest) = cut_page(page, found);
        let links = self.page_links(page, rest, items.last().map(cursor).as_deref())?;
        Ok((items, links))
    }

    /// Returns the `Link` header for `page`, if there are other pages. The next one starts after
    /// `cursor`, if there is one. Fails if the client could take the page for the end of the list.
    pub(super) fn page_links(
        &self,
        page: Page,
        rest: Rest,
        cursor: Option<&str>,
    ) -> Result<Option<String>, ContentError> {
        let expects_more = match self.number("per_page")? {
            Some(size) => size > page.limit,
            None => page.limit == WHOLE_LIST && self.number("page")?.is_none(),
        };
        if expects_more && rest != Rest::Nothing {
            return Err(ContentError::TooLarge(format!(
                "the list does not fit in one response: request its pages with a per_page of at \
                 most {MAX_PAGE_SIZE}"
            )));
        }

        // Clients take a guess for the count, and a `last` without a number for a count of one.
        if asks_for_count(page) && rest == Rest::Uncounted {
            let message = "the list is too long to count: use a per_page of 2 or more";
            return Err(ContentError::TooLarge(message.to_owned()));
        }

        let number = page.skip / page.limit + 1;
        if number == PAGE_BOUND && rest != Rest::Nothing && !self.has("link") && !self.has("after")
        {
            return Err(ContentError::TooLarge(format!(
                "the list has more than {PAGE_BOUND} pages: follow the Link header, or use a \
                 larger per_page"
            )));
        }

        let link = |relation: &str, target: usize| {
            let marker = if target == PAGE_BOUND { "link=exact&" } else { "" };
            self.link(relation, &format!("{marker}page={target}"))
        };
        let next = || match cursor {
            // Some clients, such as go-github, take only the number from the link.
            Some(cursor) => {
                let cursor = escape(cursor.as_bytes());
                self.link("next", &format!("after={0}.{cursor}&page={0}", number + 1))
            }
            None => link("next", number + 1),
        };
        let mut links = match rest {
            Rest::Nothing => Vec::new(),
            Rest::Counted(total) => vec![next(), link("last", total.div_ceil(page.limit))],
            // A client that counts or reverses the list must fail. Without a link, it would take
            // this page for the whole list.
            Rest::Uncounted if number >= PAGE_BOUND => {
                vec![next(), self.link("last", "link=bound&page=unknown")]
            }
            Rest::Uncounted => {
                vec![next(), self.link("last", &format!("link=bound&page={PAGE_BOUND}"))]
            }
        };
        if number > 1 {
            links.extend([link("prev", number - 1), link("first", 1)]);
        }
        Ok((!links.is_empty()).then(|| links.join(", ")))
    }

    /// Links to the same request at another `position` in its list.
    fn link(&self, relation: &str, position: &str) -> String {
        let kept = self.pairs().filter(|(key, _)| !matches!(*key, "page" | "after" | "link"));
        let mut query: Vec<String> = kept.map(|(key, value)| format!("{key}={value}")).collect();
        query.push(position.to_owned());
        let target = format!("{}?{}", self.uri.path(), query.join("&"));
        let target = Cow::from(utf8_percent_encode(&target, LINK_ESCAPES));
        format!("<{}{target}>; rel=\"{relation}\"", self.base_url)
    }
}

#[cfg(test)]
mod tests;
