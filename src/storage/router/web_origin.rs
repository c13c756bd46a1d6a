//! Parses the origins of web pages that `router.cors_origins` lists.

use std::fmt;
use std::str::FromStr;

use axum::http::HeaderValue;
use reqwest::Url;

/// A scheme, host and port, spelled as a browser sends them in `Origin`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebOrigin(HeaderValue);

impl WebOrigin {
    pub(crate) const fn as_header(&self) -> &HeaderValue {
        &self.0
    }
}

impl FromStr for WebOrigin {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let url = Url::parse(text)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https") && !text.contains('*'))
            .ok_or("expected an origin without wildcards, such as https://app.example")?;
        let origin = url.origin().ascii_serialization();
        if origin != text {
            return Err(format!("expected an origin as browsers send it: write {origin}"));
        }
        HeaderValue::from_str(text).map(Self).map_err(|error| error.to_string())
    }
}

impl fmt::Display for WebOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(self.0.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_exact_origins() {
        for text in ["https://app.example", "http://localhost:3000", "http://[::1]:3000"] {
            assert_eq!(text.parse::<WebOrigin>().unwrap().to_string(), text);
        }
        for text in [
            "*",
            "null",
            "app.example",
            "ftp://app.example",
            "https://*.example",
            "https://App.example",
            "https://app.example/",
            "https://app.example:443",
            "https://ann@app.example",
        ] {
            assert!(text.parse::<WebOrigin>().is_err(), "{text}");
        }
    }
}
