//! Renders the overview, topic and consumer pages.

use std::{mem::discriminant, time::SystemTime};

use maud::{DOCTYPE, Markup, html};
use oxhttp::model::StatusCode;
use streamlane::health::Cause;
use streamlane::{
    __private::LaneReport,
    admin::{
        consumers::{ConsumerProgress, PartitionProgress},
        topics::TopicDescription,
    },
};

use super::{
    lists::{Page, Rows},
    monitor::Snapshot,
    route::{List, Scope},
    widgets::{self, Table, charts, empty, figures, link, state_badge},
};
use crate::{
    output::format::{
        escape, format_bytes, format_count, format_duration, format_id, format_latest,
        format_limits, format_time, with_commas,
    },
    overview::{self, Overview, Problem, TopicStatus, mode, rates::format_rate},
};

/// Redis holds only the committed progress, so the ages and lags of a consumer that keeps up look like a latency.
const COMMIT_NOTE: &str = "Age and lag include processed messages until their commit, by default for up to a second. \
                           For latency, see the consumer's metric streams.message.age.";

/// The number of partition links on each side of the current partition.
const PARTITION_LINKS: u32 = 8;

pub(super) fn render(
    snapshot: &Snapshot,
    scope: &Scope,
    list: Option<List>,
    rows: Option<&Rows>,
) -> (StatusCode, Markup) {
    let (status, content) = match &snapshot.latest {
        None => {
            let text = "This page updates when Redis has replied. To check the server, run:";
            (
                StatusCode::SERVICE_UNAVAILABLE,
                empty("No data yet", text, Some("doctor")),
            )
        }
        Some((overview, _)) => {
            if let Some(content) = content(snapshot, overview, scope, list, rows) {
                (StatusCode::OK, content)
            } else {
                let text = "This topic or consumer does not exist, or cannot be read.";
                (
                    StatusCode::NOT_FOUND,
                    empty("Not found", text, Some("status")),
                )
            }
        }
    };

    // Lists are not refreshed automatically, so that their rows do not move.
    (status, layout(snapshot, scope, rows.is_none(), &content))
}

fn layout(snapshot: &Snapshot, scope: &Scope, is_live: bool, content: &Markup) -> Markup {
    let title = match scope {
        Scope::All => "Overview",
        Scope::Topic(name) | Scope::Consumer(_, name) => name,
    };
    let outage = snapshot.outage();
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (escape(title)) " · streamlane" }
                link rel="icon" href="?icon.svg";
                link rel="stylesheet" href="?style.css";
                script defer src="?live.js" {}
            }
            body.live[is_live] { div #page {
                header { div {
                    a.brand href="?" { img src="?icon.svg" alt="" width="24" height="24"; "streamlane" }
                    code { (escape(&snapshot.endpoint)) }
                    span.badge.critical.if-offline { "disconnected" }
                    @match (outage, is_live) {
                        (Some(_), _) => span.badge.critical.if-online { "disconnected" },
                        (None, _) if !snapshot.is_connected() => span.badge.if-online { "connecting" },
                        (None, true) => {
                            @if let Some(age) = snapshot.delay() { span.badge.warning.if-online { (format_duration(age)) " old" } }
                            @else { span.badge.ok.if-online { "live" } }
                        },
                        (None, false) => a.badge href="" { "refresh" },
                    }
                } }
                main.outdated[outage.is_some()] {
                    p.banner.critical.notice.if-offline {
                        strong { "The dashboard server is unreachable. " }
                        "Check that streamlane is still running. Retrying."
                    }
                    @if let Some(error) = outage {
                        p.banner.critical.notice.if-online {
                            strong { "Cannot read from Redis: " } (escape(error)) ". Retrying."
                            @if let Some((_, at)) = &snapshot.latest { " The data below is from " (format_time(*at)) "." }
                        }
                    }
                    (content)
                }
            } }
        }
    }
}

/// Returns `None` if the topic or consumer is unknown.
fn content(
    snapshot: &Snapshot,
    overview: &Overview,
    scope: &Scope,
    list: Option<List>,
    rows: Option<&Rows>,
) -> Option<Markup> {
    let (name, consumer) = match scope {
        Scope::All => return Some(overview_page(snapshot, overview)),
        Scope::Topic(topic) => (topic, None),
        Scope::Consumer(topic, consumer) => (topic, Some(consumer)),
    };

    let topic = overview.topics.iter().find(|topic| topic.name == *name)?;
    let progress = match consumer {
        Some(name) => Some(topic.consumers.iter().find(|c| c.consumer == *name)?),
        None => None,
    };
    let description = topic.description.as_ref();
    let tabs = match progress {
        Some(c) => [
            (
                "Dead letters",
                List::DeadLetters(None),
                Some(c.dead_letters),
            ),
            ("Retries", List::Retries(None), Some(c.scheduled_retries)),
        ],
        None => [
            (
                "Messages",
                List::Messages(0, None),
                description.map(TopicDescription::entries),
            ),
            (
                "Delayed",
                List::Delayed(None),
                description.map(|d| d.delayed),
            ),
        ],
    };

    let is_relevant = |p: &&Problem| p.affects(name, consumer.map(String::as_str), None);
    let problems: Vec<_> = overview.problems.iter().filter(is_relevant).collect();
    let current = list.as_ref().map(discriminant);
    Some(html! {
        div {
            small {
                (link(&Scope::All, "Overview")) " / "
                @if consumer.is_some() { (link(&Scope::Topic(name.clone()), name)) " / Consumer" } @else { "Topic" }
            }
            h1 { (escape(consumer.unwrap_or(name))) }
            @if let Some(c) = progress { small { "Mode: " (mode(c)) } }
            @else if let Some(d) = description {
                small {
                    "Format: " (d.format) " · Limits: " code { (format_limits(d)) }
                    @if let Some(latest) = &d.latest { " · Latest messages: " (format_latest(latest)) }
                }
            }
        }
        nav.tabs {
            a href=(scope.url(None)) aria-current=[list.is_none().then_some("page")] { "Summary" }
            @for (title, tab, count) in tabs {
                a href=(scope.url(Some(tab))) aria-current=[(current == Some(discriminant(&tab))).then_some("page")] {
                    (title) " " small { (format_count(count)) }
                }
            }
        }
        @if let Some(list) = list {
            @if let Some(rows) = rows { (list_page(topic, scope, list, rows)) }
        } @else {
            (widgets::problems(snapshot, &problems))
            @if let Some(progress) = progress { (consumer_page(snapshot, scope, progress)) }
            @else { (topic_page(snapshot, scope, topic)) }
        }
    })
}

fn overview_page(snapshot: &Snapshot, overview: &Overview) -> Markup {
    if overview.topics.is_empty() {
        let text = "Topics appear here when a service publishes or consumes. To find the topics \
                    of other clients, run:";
        return empty("No topics yet", text, Some("topics adopt"));
    }

    let scope = |topic: &TopicStatus| Scope::Topic(topic.name.clone());
    let count = |topic: &TopicStatus, count: fn(&_) -> u64| {
        format_count(topic.description.as_ref().map(count))
    };
    let topics = Table::new(&overview.topics)
        .column("Topic", "", |t| link(&scope(t), &t.name))
        .column("Partitions", "number wide", |t| {
            count(t, |d| d.partitions.len() as u64)
        })
        .column("Consumers", "number wide", |t| t.consumers.len())
        .column("Published/s", "number", |t| {
            format_rate(snapshot.sample(&scope(t)).published)
        })
        .column("Delayed", "number wide", |t| count(t, |d| d.delayed))
        .column("Backlog", "number wide", |t| backlog(t, None))
        .column("Messages", "number", |t| {
            count(t, TopicDescription::entries)
        });

    let dead_letters = overview.consumers().map(|c| c.dead_letters).sum();
    html! {
        div {
            h1 { "Overview" }
            @if let Some(memory) = overview.server_memory() { small { "Server memory: " (overview::format_memory(memory)) } }
        }
        (widgets::problems(snapshot, &overview.problems.iter().collect::<Vec<_>>()))
        (activity(snapshot, &Scope::All, "Dead letters", with_commas(dead_letters)))
        (consumers(snapshot, overview.consumers().collect()))
        (topics.titled("Topics"))
    }
}

fn topic_page(snapshot: &Snapshot, scope: &Scope, topic: &TopicStatus) -> Markup {
    let partitions = topic
        .description
        .as_ref()
        .map_or(&[][..], |d| &d.partitions);
    let messages = |partition| scope.url(Some(List::Messages(partition, None)));
    let table = Table::new(partitions)
        .column(
            "Partition",
            "",
            |p| html! { a href=(messages(p.partition)) { (p.partition) } },
        )
        .column("Oldest ID", "wide", |p| format_id(p.first))
        .column("Newest ID", "wide", |p| format_id(p.last))
        .column("Memory", "number wide", |p| format_bytes(p.memory))
        .column("Backlog", "number", |p| backlog(topic, Some(p.partition)))
        .column("Messages", "number", |p| with_commas(p.length));
    html! {
        (activity(snapshot, scope, "Backlog limit used", backlog(topic, None)))
        (consumers(snapshot, topic.consumers.iter().collect()))
        (table.titled("Partitions"))
    }
}

fn consumer_page(snapshot: &Snapshot, scope: &Scope, consumer: &ConsumerProgress) -> Markup {
    let owner = |p: &PartitionProgress| {
        p.owner
            .as_ref()
            .map_or("-".into(), |o| escape(o.to_string()))
    };

    let age = |p: &PartitionProgress| duration(p.oldest_age(consumer.at));
    let partitions = Table::new(&consumer.partitions)
        .column("Partition", "", |p| p.partition)
        .column(
            "State",
            "",
            |p| html! { (state_badge(p.cause())) small.narrow { (owner(p)) } },
        )
        .column("Owner", "wide", owner)
        .column("Position", "wide", |p| format_id(p.position))
        .column("Pending", "number wide", |p| {
            p.pending.map_or("-".into(), with_commas)
        })
        .column("Oldest uncommitted", "number wide", age)
        .column("Lag", "number", overview::lag)
        .note(COMMIT_NOTE);

    let lanes = consumer.partitions.iter().flat_map(|p| {
        p.lanes
            .iter()
            .map(|lane| (format!("Partition {}", p.partition), lane))
    });
    let retry_lanes = consumer
        .retry_lanes
        .iter()
        .map(|lane| ("Retries".into(), lane));
    let lanes: Vec<_> = lanes.chain(retry_lanes).collect();
    let catch_up = match snapshot.rates.catch_up(consumer) {
        Some(time) if time.is_zero() => "keeps up".into(),
        time => duration(time),
    };
    html! {
        (activity(snapshot, scope, "Time to catch up", catch_up))
        (partitions.titled("Partitions"))
        @if !lanes.is_empty() {
            section.card {
                h2 { "Reported by instances" }
                @for (name, lane) in lanes { (lane_report(&name, lane, consumer.at)) }
            }
        }
    }
}

fn lane_report(name: &str, lane: &LaneReport, now: SystemTime) -> Markup {
    let age = |at| format_duration(now.duration_since(at).unwrap_or_default());
    let counts = [
        (lane.skipped, "skipped"),
        (lane.dead_lettered, "dead-lettered"),
        (lane.lost, "lost"),
    ];
    html! {
        article.row {
            div {
                strong { (name) }
                code { (escape(lane.member.to_string())) }
                @if lane.is_stale { span.badge.critical { "stale" } }
                @if lane.is_paused_by_application { small { "paused by the application" } }
                @for (n, name) in counts { @if n > 0 { small { (with_commas(n)) " " (name) } } }
            }
            @for problem in &lane.problems {
                p { (state_badge(problem.cause)) " " small { "for " (age(lane.since(problem))) } " " (escape(&problem.reason)) }
            }
            @if let Some((at, error)) = &lane.last_error {
                p { small { "Last error, " (age(*at)) " ago: " } (escape(error)) }
            }
        }
    }
}

fn list_page(topic: &TopicStatus, scope: &Scope, list: List, rows: &Rows) -> Markup {
    let (first, title, if_empty) = match list {
        List::Messages(p, _) => (
            List::Messages(p, None),
            "Newest first",
            "No messages in this partition",
        ),
        List::Delayed(_) => (List::Delayed(None), "By due time", "No delayed messages"),
        List::DeadLetters(_) => (List::DeadLetters(None), "Oldest first", "No dead letters"),
        List::Retries(_) => (List::Retries(None), "By due time", "No scheduled retries"),
    };

    let count = topic
        .description
        .as_ref()
        .map_or(0, |d| d.partitions.len() as u32);
    let find = rows.as_ref().map_or("", |page| &page.find);
    let url = |list| scope.search_url(list, find);
    html! {
        @if let List::Messages(..) | List::DeadLetters(_) = list {
            form role="search" {
                @for (name, value) in form_urlencoded::parse(&scope.url(Some(first)).as_bytes()[1..]) {
                    input type="hidden" name=(name) value=(value);
                }
                input type="search" name="find" value=(find) placeholder="Key or ID" aria-label="Key or ID";
                button { "Search" }
            }
        }
        @if let (List::Messages(current, _), "") = (list, find) {
            nav {
                small { "Partition" }
                @for p in current.saturating_sub(PARTITION_LINKS)..count.min(current.saturating_add(PARTITION_LINKS)) {
                    a href=(scope.url(Some(List::Messages(p, None)))) aria-current=[(p == current).then_some("page")] { (p) }
                }
            }
        }
        @match rows {
            Err(error) => (empty("Cannot read this list", error, None)),
            Ok(page) if page.items.is_empty() && page.next.is_none() && find.is_empty() => {
                (empty(if_empty, "Refresh the page to check again.", None))
            },
            Ok(page) => section.card {
                h2 { @if find.is_empty() { (title) } @else { (search_summary(page)) } }
                @for row in &page.items { (widgets::message(row)) }
                @if list != first || page.next.is_some() {
                    nav {
                        @if list != first { a href=(url(Some(first))) { "← First page" } }
                        @if page.next.is_some() { a rel="next" href=(url(page.next)) { "Next page →" } }
                    }
                }
            },
        }
    }
}

/// Describes how far a search has read.
fn search_summary(page: &Page) -> Markup {
    html! {
        (page.items.len()) " found " small {
            @if let Some(List::Messages(_, Some(id)) | List::DeadLetters(Some(id))) = page.next {
                "Searched as far as " (id.checked_timestamp().map_or(id.to_string(), format_time)) ". The next page continues."
            } @else { "Searched to the end." }
        }
    }
}

/// Renders the current figures, one more figure, and the charts.
fn activity(snapshot: &Snapshot, scope: &Scope, extra_name: &str, extra_value: String) -> Markup {
    let sample = snapshot.sample(scope);
    html! {
        (figures(&[
            ("Published/s", format_rate(sample.published)),
            ("Processed/s", format_rate(sample.processed)),
            ("Failures/s", format_rate(sample.failures)),
            ("Lag", format_count(sample.lag)),
            (extra_name, extra_value),
        ]))
        (charts(snapshot, scope))
    }
}

fn consumers(snapshot: &Snapshot, mut all: Vec<&ConsumerProgress>) -> Markup {
    // A warning, such as one about dead letters, can concern no partition.
    let state = |c: &ConsumerProgress| {
        let mut problems = snapshot.latest.iter().flat_map(|(all, _)| &all.problems);
        let own = problems.find(|p| p.topic == c.topic && p.consumer.as_ref() == Some(&c.consumer));
        overview::first_cause(c).min(own.map_or(Cause::Healthy, |problem| problem.cause))
    };

    // Healthy consumers keep their order, so that their rows do not move.
    all.sort_by_cached_key(|c| state(c) == Cause::Healthy);
    let scope = |c: &ConsumerProgress| Scope::consumer(&c.topic, &c.consumer);

    Table::new(&all)
        .column(
            "Consumer",
            "",
            |c| html! { (link(&scope(c), &c.consumer)) small { (escape(&c.topic)) } },
        )
        .column("State", "", |c| state_badge(state(c)))
        .column("Mode", "wide", |c| mode(c))
        .column("Instances", "number wide", |c| c.members.len())
        .column("Processed/s", "number wide", |c| {
            format_rate(snapshot.sample(&scope(c)).processed)
        })
        .column("Failures/s", "number wide", |c| {
            format_rate(snapshot.sample(&scope(c)).failures)
        })
        .column("Retries", "number wide", |c| with_commas(c.retries))
        .column("Dead letters", "number wide", |c| {
            with_commas(c.dead_letters)
        })
        .column("Oldest uncommitted", "number wide", |c| {
            duration(overview::max_age(c))
        })
        .column("Lag", "number", |c| overview::total_lag(c))
        .note(COMMIT_NOTE)
        .titled("Consumers")
}

/// Formats the used share of the backlog limit, for one partition or the fullest one.
fn backlog(topic: &TopicStatus, partition: Option<u32>) -> String {
    let selected = topic
        .backlogs
        .iter()
        .filter(|b| partition.is_none_or(|p| p == b.partition));
    selected
        .map(|b| b.percent)
        .max()
        .map_or("-".into(), |percent| format!("{percent}%"))
}

fn duration(time: Option<std::time::Duration>) -> String {
    time.filter(|time| !time.is_zero())
        .map_or("-".into(), format_duration)
}
