//! Serves the web UI's embedded stylesheet, scripts and icon.

use axum::http::header;
use axum::response::IntoResponse;

/// URL path of the stylesheet.
pub const STYLE: &str = "/assets/pages.css";
/// URL path of the script.
pub const SCRIPT: &str = "/assets/pages.js";
/// URL path of the SQL editor, which is too large to load on every page.
pub const EDITOR_SCRIPT: &str = "/assets/editor.js";
/// URL path of the icon.
pub const ICON: &str = "/assets/icon.svg";

/// `GET /assets/pages.css`
pub async fn style() -> impl IntoResponse {
    let text = concat!(
        include_str!("ui/assets/uplot-1.6.32/uPlot.min.css"),
        include_str!("ui/assets/pages.css"),
    );
    asset("text/css; charset=utf-8", text)
}

/// `GET /assets/pages.js`
pub async fn script() -> impl IntoResponse {
    // The uPlot files are unmodified copies from its npm package.
    let text = concat!(
        include_str!("ui/assets/sorting.js"),
        include_str!("ui/assets/pages.js"),
        "/*! uPlot 1.6.32\n",
        include_str!("ui/assets/uplot-1.6.32/LICENSE"),
        "\n*/\n",
        include_str!("ui/assets/uplot-1.6.32/uPlot.iife.min.js"),
        include_str!("ui/assets/charts.js"),
    );
    asset("text/javascript; charset=utf-8", text)
}

/// `GET /assets/editor.js`
pub async fn editor_script() -> impl IntoResponse {
    let text = concat!(
        "/*!\n",
        include_str!("ui/assets/codemirror/LICENSE"),
        "*/\n",
        include_str!("ui/assets/codemirror/codemirror.min.js"),
        include_str!("ui/assets/editor.js"),
    );
    asset("text/javascript; charset=utf-8", text)
}

/// `GET /assets/icon.svg`
pub async fn icon() -> impl IntoResponse {
    asset("image/svg+xml", include_str!("ui/assets/icon.svg"))
}

/// Serves an asset with a short cache lifetime. Pages change between versions and are never cached.
fn asset(content_type: &'static str, text: &'static str) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, content_type), (header::CACHE_CONTROL, "max-age=300")], text)
}
