//! The fields that GitHub's schema requires and for which trued stores nothing.
//!
//! A response flattens one of these types into itself. The type holds only the object's URL, and
//! its table gives both the JSON and the schema in the OpenAPI document.

use serde::{Serialize, Serializer};
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{ObjectBuilder, Schema, Type};
use utoipa::{PartialSchema, ToSchema};

use self::Placeholder::{False, Nested, Null, Text, Unsupported, Url, Zero};
use super::links::Link;

/// Relative, because an error does not depend on the request's host.
pub(super) const DOCUMENTATION_URL: &str = "/api/v3/openapi.json";
/// For a submodule that `.gitmodules` does not list.
pub(super) const UNKNOWN_URL: &str = "about:blank";
/// For a default branch whose name is not known. As a revision, it means the same.
pub(super) const UNKNOWN_BRANCH: &str = "HEAD";
const EPOCH: &str = "1970-01-01T00:00:00Z";

const LINKS: Table = &[("self", Url("")), ("html", Url(""))];
/// No signature is examined, so the reason `unsigned` could be false.
const VERIFICATION: Table = &[
    ("verified", False),
    ("reason", Text("gpgverify_unavailable")),
    ("signature", Null),
    ("payload", Null),
    ("verified_at", Null),
];

type Table = &'static [(&'static str, Placeholder)];

#[derive(Clone, Copy)]
enum Placeholder {
    Null,
    False,
    Zero,
    Text(&'static str),
    /// The object's URL with this suffix.
    Url(&'static str),
    /// A URL that gives 404.
    Unsupported,
    Nested(Table),
}

impl Placeholder {
    fn describe(self) -> RefOr<Schema> {
        let (kind, description) = match self {
            Null => (Type::Null, "Always null.".to_owned()),
            False => (Type::Boolean, "Always false.".to_owned()),
            Zero => (Type::Integer, "Always 0.".to_owned()),
            Text(text) => (Type::String, format!("Always {text:?}.")),
            Url(suffix) => (Type::String, format!("`URL{suffix}`, with this object's API URL.")),
            Unsupported => (Type::String, "A URL that gives 404.".to_owned()),
            Nested(table) => {
                let object = table.iter().fold(ObjectBuilder::new(), |object, &(name, value)| {
                    object.property(name, value.describe()).required(name)
                });
                return object.into();
            }
        };
        ObjectBuilder::new().schema_type(kind).description(Some(description)).into()
    }
}

/// A placeholder with the URL of its object.
struct Rendered<'a>(Placeholder, &'a Link);

impl Serialize for Rendered<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(placeholder, url) = *self;
        match placeholder {
            Null => serializer.serialize_none(),
            False => serializer.serialize_bool(false),
            Zero => serializer.serialize_u8(0),
            Text(text) => serializer.serialize_str(text),
            Url(suffix) => serializer.collect_str(&format_args!("{url}{suffix}")),
            Unsupported => serializer.collect_str(&format_args!("{url}/unsupported")),
            Nested(table) => {
                serializer.collect_map(table.iter().map(|&(name, value)| (name, Self(value, url))))
            }
        }
    }
}

/// Declares a type for each table. A row is a value and the fields that have it.
macro_rules! placeholders {
    ($($(#[$doc:meta])* $name:ident { $($value:expr => [$($field:ident)+])+ })+) => {$(
        $(#[$doc])*
        pub(super) struct $name(pub(super) Link);

        impl $name {
            const FIELDS: Table = &[$($((stringify!($field), $value),)+)+];
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                Rendered(Nested(Self::FIELDS), &self.0).serialize(serializer)
            }
        }

        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                Nested(Self::FIELDS).describe()
            }
        }

        impl ToSchema for $name {}
    )+};
}

placeholders! {
    RootPlaceholders {
        Unsupported => [authorizations_url code_search_url commit_search_url
            current_user_authorizations_html_url emails_url
            emojis_url events_url feeds_url followers_url following_url gists_url issue_search_url
            issues_url keys_url label_search_url notifications_url organization_teams_url
            public_gists_url rate_limit_url repository_search_url starred_gists_url starred_url
            user_organizations_url user_repositories_url user_search_url user_url]
        Url("/orgs/{org}") => [organization_url]
        Url("/orgs/{org}/repos{?page,per_page}") => [organization_repositories_url]
        Url("/repos/{owner}/{repo}") => [repository_url]
        Url("/user/repos{?page,per_page,sort}") => [current_user_repositories_url]
        Url("/user") => [current_user_url]
    }

    OwnerPlaceholders {
        False => [site_admin]
        Null => [gravatar_id]
        Text("") => [node_id]
        Unsupported => [avatar_url events_url followers_url following_url gists_url
            organizations_url received_events_url starred_url subscriptions_url]
        Url("") => [html_url]
        Url("/repos") => [repos_url]
    }

    /// In addition to those of an owner.
    UserPlaceholders {
        Null => [bio blog company email hireable location name]
        Text("public") => [user_view_type]
        Text(EPOCH) => [created_at updated_at]
        Zero => [followers following public_gists public_repos]
    }

    /// In addition to those of an owner.
    OrganizationPlaceholders {
        False => [has_organization_projects has_repository_projects]
        Null => [archived_at description]
        Text(EPOCH) => [created_at updated_at]
        Unsupported => [hooks_url issues_url members_url public_members_url]
        Zero => [followers following public_gists public_repos]
    }

    RepositoryPlaceholders {
        False => [archived disabled has_discussions has_downloads has_issues has_pages has_projects
            has_wiki]
        Null => [homepage language license mirror_url]
        Text("") => [git_url node_id ssh_url]
        Unsupported => [assignees_url collaborators_url comments_url contributors_url
            deployments_url downloads_url events_url hooks_url issue_comment_url issue_events_url
            issues_url keys_url labels_url languages_url milestones_url notifications_url pulls_url
            releases_url stargazers_url statuses_url subscribers_url subscription_url svn_url
            teams_url]
        Url("/branches{/branch}") => [branches_url]
        Url("/commits{/sha}") => [commits_url]
        Url("/compare/{base}...{head}") => [compare_url]
        Url("/contents/{+path}") => [contents_url]
        Url("/forks") => [forks_url]
        Url("/git/blobs{/sha}") => [blobs_url]
        Url("/git/commits{/sha}") => [git_commits_url]
        Url("/git/refs{/sha}") => [git_refs_url]
        Url("/git/tags{/sha}") => [git_tags_url]
        Url("/git/trees{/sha}") => [trees_url]
        Url("/merges") => [merges_url]
        Url("/tags") => [tags_url]
        Url("/{archive_format}{/ref}") => [archive_url]
        Zero => [forks forks_count network_count open_issues open_issues_count stargazers_count
            subscribers_count watchers watchers_count]
    }

    /// For blobs, refs and tags.
    NodePlaceholders {
        Text("") => [node_id]
    }

    ParentPlaceholders {
        Url("") => [html_url]
    }

    BranchPlaceholders {
        Nested(&[]) => [protection]
        Nested(LINKS) => [_links]
        Unsupported => [protection_url]
    }

    GitCommitPlaceholders {
        Nested(VERIFICATION) => [verification]
        Text("") => [node_id]
        Url("") => [html_url]
        Zero => [comment_count]
    }

    CommitPlaceholders {
        Text("") => [node_id]
        Unsupported => [comments_url]
        Url("") => [html_url]
    }

    ComparisonPlaceholders {
        Unsupported => [diff_url patch_url]
        Url("") => [html_url permalink_url]
    }
}
