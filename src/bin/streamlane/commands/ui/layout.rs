//! Renders the frame of every page: the header and the banners.

use std::time::SystemTime;

use maud::{DOCTYPE, Html, html};

use super::{monitor::Snapshot, widgets};
use crate::{
    clock,
    output::format::{escape, format_duration, format_time},
};

pub(super) struct Frame<'a> {
    pub(super) title: String,
    /// The reason that the data is missing or outdated.
    pub(super) outage: Option<&'a str>,
    /// The URL that updates the page without its list or item. `None` if the whole page is updated.
    pub(super) update_url: Option<String>,
    /// When the list or item was read.
    pub(super) read_at: Option<SystemTime>,
}

impl Frame<'_> {
    pub(super) fn render(&self, snapshot: &Snapshot, content: &Html) -> Html {
        let page = html! {
            div #page data-update=[&self.update_url] {
                // The header stays in view, so it has everything that says how current the page is.
                header {
                    div {
                        a.brand href="?" { img src="?icon.svg" alt="" width="24" height="24"; "streamlane" }
                        code { (escape(&snapshot.endpoint)) }
                        span.badge.critical.if-offline { "disconnected" }
                        (self.badge(snapshot))
                    }
                    p.banner.critical.if-unreachable role="alert" {
                        strong { "The dashboard server is unreachable. " }
                        "Check that streamlane is still running. Retrying."
                    }
                    p.banner.critical.if-unauthorized role="alert" {
                        strong { "The token is no longer valid. " }
                        a href="" { "Reload the page" } ", and enter the new token as the password."
                    }
                    @if let Some(error) = self.outage {
                        p.banner.critical.if-online #outage role="alert" {
                            strong { "Cannot read from Redis: " } (escape(error)) ". Retrying."
                            @if let Some(at) = self.data_time(snapshot) { " The data below is from " (format_time(at)) "." }
                        }
                    }
                }
                main #content .outdated[self.outage.is_some()] { (content) }
            }
        };
        let assets = html! { (styles()) script defer src="?live.js" {} };
        document(&self.title, &assets, &page)
    }

    fn data_time(&self, snapshot: &Snapshot) -> Option<SystemTime> {
        match self.update_url {
            Some(_) => self.read_at,
            None => snapshot.latest.as_ref().map(|(_, at)| *at),
        }
    }

    fn badge(&self, snapshot: &Snapshot) -> Html {
        let age = self
            .read_at
            .and_then(|at| clock::now().duration_since(at).ok());
        let paused = html! {
            span.badge.warning.if-online.if-paused { "paused" span.if-selected { " by selection" } }
        };
        html! {
            @if self.outage.is_some() { span.badge.critical.if-online { "disconnected" } }
            @else if !snapshot.is_connected() { span.badge.if-online { "connecting" } }
            @else if self.update_url.is_some() {
                a.badge.if-online.unless-paused href="" {
                    @if let Some(age) = age.filter(|age| age.as_secs() > 0) { "read " (format_duration(age)) " ago · " }
                    "refresh"
                }
                (paused)
            }
            @else if let Some(age) = snapshot.delay() { span.badge.warning.if-online { (format_duration(age)) " old" } }
            @else {
                span.badge.ok.if-online.unless-paused { "live" }
                (paused)
            }
        }
    }
}

/// Renders the reason that a request is not served. A browser without access cannot load the styles either.
pub(super) fn rejection(title: &str, reason: &str, has_access: bool) -> Html {
    let content = widgets::error(title, reason, "?", "Back to the overview");
    let assets = html! { @if has_access { (styles()) } };
    document(title, &assets, &html! { main { (content) } })
}

fn styles() -> Html {
    html! {
        link rel="icon" href="?icon.svg";
        link rel="stylesheet" href="?style.css";
    }
}

fn document(title: &str, assets: &Html, body: &Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (escape(title)) " · streamlane" }
                (assets)
            }
            body { (body) }
        }
    }
}
