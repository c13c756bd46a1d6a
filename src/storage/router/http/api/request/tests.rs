//! Pages through generated lists as each kind of client does: it gets all items, or an error.

use proptest::prelude::*;
use trued_model::wire::content::{MAX_PAGE_SIZE, Page, Paged};

use super::super::tests::request;
use super::{DEFAULT_PAGE_SIZE, Rest, WHOLE_LIST, counting_range, cut_page};
use crate::service::ContentError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    FollowsLinks,
    TakesNumberFromLink,
    CountsToLastPage,
    StopsAtEmptyPage,
    StopsAtShortPage,
}

fn find_link(links: &str, relation: &str) -> Option<String> {
    let suffix = format!(">; rel=\"{relation}\"");
    links.split(", ").find_map(|link| Some(link.strip_suffix(&suffix)?[1..].to_owned()))
}

fn page_number(links: &str, relation: &str) -> Option<usize> {
    request(&find_link(links, relation)?, &[]).number("page").ok()?
}

/// Rows of which one request examines at most `budget`. An item is the index of a readable row.
struct List {
    readable: Vec<bool>,
    budget: usize,
}

impl List {
    /// Returns a page and its `Link` header.
    fn get(&self, url: &str) -> Result<(Vec<usize>, String), ContentError> {
        let request = request(url, &[]);
        let page = request.page(DEFAULT_PAGE_SIZE)?;
        let range = request.scan_range(page);
        let start = request.cursor(page)?.map_or(0, |row| row.parse::<usize>().unwrap() + 1);
        assert!(start == 0 || self.readable[start - 1], "{url} names a forbidden row");
        let end = self.readable.len().min(start + self.budget);
        let mut rows = (start..end).filter(|row| self.readable[*row]).skip(range.skip);
        let items: Vec<_> = rows.by_ref().take(range.limit).collect();
        let found = Paged { items, has_more: rows.next().is_some() || end < self.readable.len() };
        let (items, links) = request.finish_scan(page, found, usize::to_string)?;
        Ok((items, links.unwrap_or_default()))
    }

    fn read(&self, client: Client, size: usize) -> Result<Vec<usize>, ContentError> {
        let numbered = |number: usize| format!("/?per_page={size}&page={number}");
        let mut all = Vec::new();
        let mut number = 1;
        let mut next = Some(numbered(number));
        let mut last = None;
        while let Some(url) = next {
            let (items, links) = self.get(&url)?;
            number += 1;
            next = match client {
                Client::FollowsLinks => find_link(&links, "next"),
                Client::TakesNumberFromLink => page_number(&links, "next").map(numbered),
                Client::CountsToLastPage => {
                    last = last.or_else(|| page_number(&links, "last"));
                    (Some(number) <= last).then(|| numbered(number))
                }
                Client::StopsAtEmptyPage => (!items.is_empty()).then(|| numbered(number)),
                Client::StopsAtShortPage => (items.len() == size).then(|| numbered(number)),
            };
            all.extend(items);
        }
        Ok(all)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn every_client_gets_the_whole_list_or_an_error(
        pattern in prop::collection::vec(prop::bool::weighted(0.7), 0..30),
        budget in 1..40_usize,
        size in 1..14_usize,
        scale in prop::sample::select(vec![1_usize, 100]),
    ) {
        let list = List { readable: pattern.repeat(scale), budget: budget * scale };
        let size = size * scale;
        let expected: Vec<_> = (0..list.readable.len()).filter(|row| list.readable[*row]).collect();
        let fits = size.min(expected.len()) <= MAX_PAGE_SIZE;
        let fills_page = |rows: &[bool]| rows.iter().filter(|row| **row).count() >= size;
        // A page of one item needs the count, and so a scan of the whole list.
        let is_dense = scale == 1 && size > 1 && pattern.windows(budget).all(fills_page);
        for client in [
            Client::FollowsLinks,
            Client::TakesNumberFromLink,
            Client::CountsToLastPage,
            Client::StopsAtEmptyPage,
            Client::StopsAtShortPage,
        ] {
            let in_reach = budget >= pattern.len() || (client == Client::FollowsLinks && is_dense);
            match list.read(client, size) {
                Ok(all) => prop_assert_eq!(&all, &expected, "{:?}", client),
                Err(error) => prop_assert!(!(fits && in_reach), "{:?}: {:?}", client, error),
            }
        }
    }
}

#[test]
fn a_cursor_is_valid_only_for_its_own_page() {
    let list = List { readable: vec![true; 9], budget: 9 };
    let next = find_link(&list.get("/?per_page=3").unwrap().1, "next").unwrap();
    assert_eq!(list.get(&next).unwrap().0, [3, 4, 5]);
    assert!(list.get(&next.replace("&page=2", "&page=3")).is_err());
    assert!(list.get("/?after=2").is_err());
}

#[test]
fn only_links_lead_past_the_page_bound() {
    let links = |url: &str| {
        let request = request(url, &[]);
        request.page_links(request.page(30)?, Rest::Uncounted, None).map(Option::unwrap)
    };
    let before = links("/?page=999").unwrap();
    assert_eq!(page_number(&before, "last"), Some(1_000));
    assert!(links("/?page=1000").is_err());
    assert!(links(&find_link(&before, "last").unwrap()).is_err());
    let at_bound = links(&find_link(&before, "next").unwrap()).unwrap();
    assert_eq!(find_link(&at_bound, "next").unwrap(), "http://h/?page=1001");
    assert!(links("/?per_page=1").is_err());
}

#[test]
fn a_short_list_is_counted_on_every_page() {
    for skip in [0, 20] {
        let page = Page { skip, limit: 20 };
        let items: Vec<_> = (skip..58).take(counting_range(page).limit).collect();
        let (items, rest) = cut_page(page, Paged { items, has_more: false });
        assert_eq!((items.len(), rest), (20, Rest::Counted(58)));
    }
}

#[test]
fn a_list_that_github_does_not_paginate_is_cut_only_on_request() {
    for (url, is_paged) in [("/", false), ("/?page=1", true), ("/?per_page=1000", true)] {
        let request = request(url, &[]);
        let page = request.page(WHOLE_LIST).unwrap();
        assert_eq!(request.page_links(page, Rest::Nothing, None), Ok(None), "{url}");
        assert_eq!(request.page_links(page, Rest::Uncounted, None).is_ok(), is_paged, "{url}");
    }
}
