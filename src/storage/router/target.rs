//! Parses the URLs of Git over HTTP, and rejects names that no repository can have.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str};
use trued_db::serving::routing::Route;
use trued_model::wire::read::ReadService;

/// The characters of a repository name that are escaped in a URL.
pub(crate) const NAME_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');
/// Maximum length of the name in a URL.
const MAX_NAME_LEN: usize = trued_model::fleet::MAX_REPOSITORY_NAME_LEN + ".git".len();

/// The git command that serves a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GitProgram {
    /// Clones and fetches.
    UploadPack,
    /// `git archive --remote`. Clients discover it through the upload-pack advertisement.
    UploadArchive,
    /// Pushes.
    ReceivePack,
}

impl GitProgram {
    /// Returns `None` for a push.
    pub(crate) const fn read_service(self) -> Option<ReadService> {
        match self {
            Self::UploadPack => Some(ReadService::UploadPack),
            Self::UploadArchive => Some(ReadService::UploadArchive),
            Self::ReceivePack => None,
        }
    }
}

/// The endpoint addressed by a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GitEndpoint {
    /// `GET …/info/refs?service=…`
    Advertisement(GitProgram),
    /// `POST …/git-upload-pack`, `…/git-upload-archive` or `…/git-receive-pack`
    Request(GitProgram),
    /// A file request of the dumb HTTP protocol.
    Dumb,
    /// A Git LFS request.
    Lfs,
    /// A request to the content API.
    Content,
}

/// A parsed Git URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GitRequestTarget {
    /// The requested name, percent-decoded and without surrounding slashes.
    pub name: String,
    pub endpoint: GitEndpoint,
}

impl GitRequestTarget {
    /// Parses a URL. Returns `None` if it is not a Git endpoint of a valid name.
    pub fn parse(path: &str, query: Option<&str>) -> Option<Self> {
        let path = path.strip_prefix('/')?;
        let (name, endpoint) = if let Some(name) = path.strip_suffix("/info/refs") {
            (name, advertisement_endpoint(query.unwrap_or_default()))
        } else if let Some(name) = path.strip_suffix("/git-upload-pack") {
            (name, GitEndpoint::Request(GitProgram::UploadPack))
        } else if let Some(name) = path.strip_suffix("/git-upload-archive") {
            (name, GitEndpoint::Request(GitProgram::UploadArchive))
        } else if let Some(name) = path.strip_suffix("/git-receive-pack") {
            (name, GitEndpoint::Request(GitProgram::ReceivePack))
        } else if let Some(name) = path.strip_suffix("/HEAD") {
            (name, GitEndpoint::Dumb)
        } else {
            (path.split_once("/objects/")?.0, GitEndpoint::Dumb)
        };
        let name = percent_decode_str(name).decode_utf8().ok()?;
        Self::new(name.into_owned(), endpoint)
    }

    /// Returns `None` if `name` cannot be a repository name.
    pub fn new(name: String, endpoint: GitEndpoint) -> Option<Self> {
        is_plausible_name(&name).then_some(Self { name, endpoint })
    }

    /// Whether the request addresses `route` by a name that the repository no longer has.
    pub fn uses_former_name(&self, route: &Route) -> bool {
        route.name != self.name && route.name != self.bare_name()
    }

    /// Returns the name without `.git`, which is the fallback for lookups.
    pub fn bare_name(&self) -> &str {
        self.name
            .strip_suffix(".git")
            .filter(|bare_name| is_plausible_name(bare_name))
            .unwrap_or(&self.name)
    }
}

/// A client of the dumb protocol requests `info/refs` without a service.
fn advertisement_endpoint(query: &str) -> GitEndpoint {
    let has_parameter = |wanted: &str| query.split('&').any(|parameter| parameter == wanted);
    if has_parameter("service=git-upload-pack") {
        GitEndpoint::Advertisement(GitProgram::UploadPack)
    } else if has_parameter("service=git-receive-pack") {
        GitEndpoint::Advertisement(GitProgram::ReceivePack)
    } else {
        GitEndpoint::Dumb
    }
}

/// Returns whether `name` could be a repository name. Other names are not looked up.
fn is_plausible_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= MAX_NAME_LEN
        && name.split('/').all(|part| !part.is_empty() && part != "." && part != "..")
        && !name.contains(char::is_control)
        && !name.contains('\\')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_url(address: &str) -> Option<GitRequestTarget> {
        let (path, query) =
            address.split_once('?').map_or((address, None), |(path, query)| (path, Some(query)));
        GitRequestTarget::parse(path, query)
    }

    #[test]
    fn parses_git_urls() {
        let upload = GitEndpoint::Advertisement(GitProgram::UploadPack);
        for (address, name, bare_name, endpoint) in [
            ("/a.git/info/refs?service=git-upload-pack", "a.git", "a", upload),
            ("/g/s/a/info/refs?service=git-upload-pack", "g/s/a", "g/s/a", upload),
            ("/a/git-upload-pack", "a", "a", GitEndpoint::Request(GitProgram::UploadPack)),
            (
                "/a.git/git-receive-pack",
                "a.git",
                "a",
                GitEndpoint::Request(GitProgram::ReceivePack),
            ),
            ("/%C3%9Cber.git/HEAD", "Über.git", "Über", GitEndpoint::Dumb),
            ("/a/info/refs", "a", "a", GitEndpoint::Dumb),
            ("/a/objects/info/packs", "a", "a", GitEndpoint::Dumb),
            ("/a%2Fb/git-upload-pack", "a/b", "a/b", GitEndpoint::Request(GitProgram::UploadPack)),
        ] {
            let found = parse_url(address).unwrap_or_else(|| panic!("{address}"));
            assert_eq!(found.name.as_str(), name, "{address}");
            assert_eq!(found.bare_name(), bare_name, "{address}");
            assert_eq!(found.endpoint, endpoint, "{address}");
        }
    }

    #[test]
    fn rejects_path_like_names() {
        for address in [
            "/../x/git-upload-pack",
            "/a/../b/git-upload-pack",
            "/%2e%2e/x/git-upload-pack",
            "/a/%2E%2E%2Fb/git-upload-pack",
            "/a%00b/git-upload-pack",
            "/a%0ab/git-upload-pack",
            "//etc/passwd/git-upload-pack",
            "/a\\..\\b/git-upload-pack",
            "/%ff%fe/git-upload-pack",
            "/git-upload-pack",
            "/info/refs?service=git-upload-pack",
            "/",
            "/a",
            "/metrics",
        ] {
            assert_eq!(parse_url(address), None, "{address}");
        }
        assert!(parse_url(&format!("/{}/git-upload-pack", "x".repeat(600))).is_none());
        assert_eq!(parse_url("/.git/git-upload-pack").unwrap().bare_name(), ".git");
    }
}
