//! Validation of upstream URLs.

use std::fmt;
use std::str::FromStr;

use reqwest::Url;

/// Maximum length of a URL in bytes.
const MAX_LENGTH: usize = 2000;

/// An HTTP, HTTPS or SSH URL of a repository. It contains no secret, so it may be logged, stored
/// and passed to git as an argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamUrl {
    text: String,
    pub(crate) location: Location,
}

/// The parts of an [`UpstreamUrl`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Location {
    Http(Url),
    /// `destination` is `[user@]host`. No field contains a character that a shell must quote.
    Ssh {
        destination: String,
        port: Option<u16>,
        path: String,
    },
}

/// Why a URL was rejected. The messages omit the URL, which may contain a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The URL uses a local path, a remote helper or another transport.
    #[error("unsupported URL: use https://, http://, ssh:// or USER@HOST:PATH")]
    UnsupportedTransport,
    /// The URL contains a password. An HTTP user name counts too, because it is often a token.
    #[error("the URL contains credentials; remove them and supply them separately")]
    ContainsCredentials,
    /// The URL is malformed.
    #[error("invalid URL: check its host, port and path, and remove any query or fragment")]
    Malformed,
}

impl UpstreamUrl {
    /// Whether git would treat `text` as a URL and not as a path: a colon precedes any slash.
    #[must_use]
    pub fn is_url(text: &str) -> bool {
        text.split_once(':').is_some_and(|(start, _)| !start.contains('/'))
    }

    /// Returns the URL as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the transport is SSH.
    #[must_use]
    pub const fn is_ssh(&self) -> bool {
        matches!(self.location, Location::Ssh { .. })
    }

    /// Returns the last path segment without `.git`. It may be empty or not a valid name.
    #[must_use]
    pub fn default_name(&self) -> &str {
        let path = match &self.location {
            Location::Http(url) => url.path(),
            Location::Ssh { path, .. } => path,
        };
        let path = path.trim_end_matches('/');
        let path = path.strip_suffix(".git").unwrap_or(path).trim_end_matches('/');
        path.rsplit('/').next().unwrap_or_default()
    }
}

impl fmt::Display for UpstreamUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

impl FromStr for UpstreamUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let (start, rest) = text.split_once(':').ok_or(UrlError::UnsupportedTransport)?;
        if text.len() > MAX_LENGTH || text.contains(char::is_control) {
            return Err(UrlError::Malformed);
        }
        let location = match (start, rest.strip_prefix("//")) {
            ("http" | "https", Some(_)) => {
                let url = parse_http(text)?;
                // Git gets the normalized form, so that both parsers find the same host.
                return Ok(Self { text: url.to_string(), location: Location::Http(url) });
            }
            ("ssh", Some(rest)) => {
                let (authority, path) = rest.split_at(rest.find('/').ok_or(UrlError::Malformed)?);
                parse_ssh(authority, path)?
            }
            (_, Some(_)) | ("file" | "ext" | "http" | "https" | "ssh", None) => {
                return Err(UrlError::UnsupportedTransport);
            }
            _ if rest.starts_with(':') || start.contains('/') => {
                return Err(UrlError::UnsupportedTransport);
            }
            // `user:password@host:path`
            _ if rest.contains('@') => return Err(UrlError::ContainsCredentials),
            _ => parse_ssh(start, rest)?,
        };
        Ok(Self { text: text.to_owned(), location })
    }
}

fn parse_http(text: &str) -> Result<Url, UrlError> {
    let url = Url::parse(text).map_err(|_| UrlError::Malformed)?;
    if !url.username().is_empty() || url.password().is_some() {
        return Err(UrlError::ContainsCredentials);
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err(UrlError::Malformed);
    }
    Ok(url)
}

fn parse_ssh(authority: &str, path: &str) -> Result<Location, UrlError> {
    let (user, address) = match authority.rsplit_once('@') {
        Some((user, _)) if user.contains(':') => return Err(UrlError::ContainsCredentials),
        Some((user, address)) => (Some(user), address),
        None => (None, authority),
    };
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => {
            (host, Some(port.parse::<u16>().map_err(|_| UrlError::Malformed)?))
        }
        _ => (address, None),
    };
    let ipv6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_valid = ipv6.map_or_else(|| is_word(host, ""), |host| is_word(host, ":"))
        && user.is_none_or(|user| is_word(user, "@+"))
        && is_word(path, "/~+=,")
        && !path.starts_with("/-");
    if !is_valid {
        return Err(UrlError::Malformed);
    }
    let host = ipv6.unwrap_or(host);
    let destination = user.map_or_else(|| host.to_owned(), |user| format!("{user}@{host}"));
    Ok(Location::Ssh { destination, port, path: path.to_owned() })
}

/// Whether `text` cannot be mistaken for an option, and has only letters, digits, `-_.` and
/// `extra`.
fn is_word(text: &str, extra: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c) || extra.contains(c);
    !text.is_empty() && !text.starts_with('-') && text.chars().all(is_allowed)
}
