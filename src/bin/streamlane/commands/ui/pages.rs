//! Renders the overview, topic and consumer pages.

use std::{mem::discriminant, time::SystemTime};

use maud::{Html, html};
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
    item_page,
    layout::Frame,
    list_page::ListPage,
    monitor::Snapshot,
    reader::Loaded,
    route::{Item, List, PageAddress, Scope, View},
    widgets::{self, Table, charts, empty, figures, link, state_badge},
};
use crate::{
    output::format::{
        counted, escape, format_bytes, format_count, format_dead_letters, format_duration,
        format_id, format_latest, format_limits, format_time, with_commas,
    },
    overview::{self, Overview, Problem, TopicStatus, mode, rates::format_rate},
};

/// Redis holds only the committed progress, so the ages and lags of a consumer that keeps up look like a latency.
const COMMIT_NOTE: &str = "Age and lag include processed messages until their commit, by default for up to a second. \
                           For latency, see the consumer's metric streams.message.age.";

/// `loaded` is `None` if no list or item was read.
pub(super) fn render(
    snapshot: &Snapshot,
    address: &PageAddress,
    loaded: Option<&Loaded>,
) -> (StatusCode, Html) {
    let PageAddress { scope, view, .. } = address;
    let overview = snapshot.latest.as_ref().map(|(overview, _)| overview);
    let content = overview.map(|overview| content(snapshot, overview, address, loaded));

    // A list or item is read once, so that its rows do not move.
    let has_view = address.is_frame_only || !matches!(loaded, None | Some(Loaded::Outage(_)));
    let keeps_view = has_view && matches!(content, Some(Some(_)));
    let (status, content) = match (content, loaded) {
        (None, _) => (StatusCode::SERVICE_UNAVAILABLE, no_data()),
        (Some(Some(content)), Some(Loaded::Missing)) => (StatusCode::NOT_FOUND, content),
        (Some(Some(content)), _) => (StatusCode::OK, content),
        (Some(None), _) => {
            let text = "This topic or consumer does not exist, or cannot be read.";
            let content = widgets::error("Not found", text, "?", "Back to the overview");
            (StatusCode::NOT_FOUND, content)
        }
    };

    let frame = Frame {
        title: match (scope, view) {
            (_, View::Item(item)) => format!("{} {}", item_page::title(item), item.label()),
            (Scope::All, _) => "Overview".into(),
            (Scope::Topic(name) | Scope::Consumer(_, name), _) => name.clone(),
        },
        outage: match loaded {
            Some(Loaded::Outage(reason)) => Some(reason),
            _ => snapshot.outage(),
        },
        update_url: keeps_view.then(|| scope.frame_url(view, address.read_at)),
        read_at: address.read_at,
    };
    (status, frame.render(snapshot, &content))
}

fn no_data() -> Html {
    let text = "This page updates when Redis has replied. To check the server, run:";
    empty("No data yet", text, Some("doctor"))
}

/// Returns `None` if the topic or consumer is unknown.
fn content(
    snapshot: &Snapshot,
    overview: &Overview,
    address: &PageAddress,
    loaded: Option<&Loaded>,
) -> Option<Html> {
    let (scope, list) = (&address.scope, address.view.list());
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
    let mut tabs = match progress {
        Some(c) => vec![
            (
                "Dead letters",
                List::DEAD_LETTERS,
                format_dead_letters(&[c]),
            ),
            ("Retries", List::Retries(None), with_commas(c.retries)),
        ],
        None => vec![
            (
                "Messages",
                List::MESSAGES,
                format_count(description.map(TopicDescription::entries)),
            ),
            (
                "Delayed",
                List::Delayed(None),
                format_count(description.map(|d| d.delayed)),
            ),
        ],
    };

    if let (None, Some(latest)) = (consumer, description.and_then(|d| d.latest.as_ref())) {
        // The count includes deletions, and a key once for each partition that has it.
        let count = match latest.keys {
            0 => "0".into(),
            n => format!("about {}", with_commas(n)),
        };
        tabs.insert(1, ("Latest per key", List::Latest(None), count));
    }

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
                    (title) " " small { (count) }
                }
            }
        }
        @if list.is_some() {
            @if let (View::List(List::Retries(_), _), Some(consumer)) = (&address.view, progress) { (retries_in_place(consumer)) }
            div #view data-unchanged[address.is_frame_only] {
                @if !address.is_frame_only { (read_time(address, loaded)) (view(address, loaded, description, progress)) }
            }
        } @else {
            (widgets::problems(snapshot, &problems))
            @if let Some(progress) = progress { (consumer_page(snapshot, scope, progress)) }
            @else { (topic_page(snapshot, scope, topic)) }
        }
    })
}

fn read_time(address: &PageAddress, loaded: Option<&Loaded>) -> Html {
    let read_at = address
        .read_at
        .filter(|_| !matches!(loaded, Some(Loaded::Outage(_))));
    html! {
        @if let Some(at) = read_at {
            p #read { small { "Read at " (format_time(at)) ". The content below does not update. " a href="" { "Refresh" } } }
        }
    }
}

/// Renders the messages that wait in their partitions. Unlike the list of stored retries, this part is updated.
fn retries_in_place(consumer: &ConsumerProgress) -> Html {
    let waiting: Vec<_> = overview::retries_in_place(consumer).collect();
    let topic = Scope::Topic(consumer.topic.clone());
    html! {
        @if !waiting.is_empty() {
            section.card #in-place {
                h2 { "Retried in place " small { (waiting.len()) } }
                @for (partition, problem) in waiting {
                    article.row {
                        div {
                            strong { "Partition " (partition) }
                            @if let Some(id) = problem.message_id {
                                a href=(topic.item_url(&Item::Message(partition, id))) { small { "ID " } code { (id) } }
                            }
                        }
                        p.error { (escape(&problem.reason)) }
                    }
                }
            }
        }
    }
}

/// Renders the list or item of a page.
fn view(
    address: &PageAddress,
    loaded: Option<&Loaded>,
    topic: Option<&TopicDescription>,
    consumer: Option<&ConsumerProgress>,
) -> Html {
    let scope = &address.scope;
    match (&address.view, loaded) {
        (View::List(list, find), Some(Loaded::Page(page))) => {
            let messages = topic.map(TopicDescription::entries);
            let list_page = ListPage {
                scope,
                list: *list,
                find,
                earlier: address.progress,
                partitions: topic.map_or(0, |d| d.partitions.len() as u32),
                keeps_latest: consumer.is_none() && topic.is_some_and(|d| d.latest.is_some()),
                total: consumer.map(|c| c.dead_letters).or(messages),
            };
            list_page.render(page)
        }
        (View::Item(item), Some(Loaded::Details(details))) => {
            item_page::render(scope, item, details)
        }
        (View::Item(item), Some(Loaded::Missing)) => item_page::missing(scope, item),
        (View::List(List::Messages(Some(partition), _), _), Some(Loaded::Missing)) => {
            let count = topic.map_or(0, |d| d.partitions.len() as u64);
            let count = counted(count, "partition", "partitions");
            let text = format!(
                "Partition {partition} does not exist. The topic has {count}, numbered from 0."
            );
            let url = scope.url(Some(List::MESSAGES));
            widgets::error("Not found", &text, &url, "Back to the list")
        }
        (_, Some(Loaded::Failed(error))) => widgets::error(
            "Cannot read this page",
            error,
            &scope.url(None),
            "Back to the summary",
        ),
        _ => no_data(),
    }
}

fn overview_page(snapshot: &Snapshot, overview: &Overview) -> Html {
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

    let dead_letters = format_dead_letters(&overview.consumers().collect::<Vec<_>>());
    html! {
        div {
            h1 { "Overview" }
            @if let Some(memory) = overview.server_memory() { small { "Server memory: " (overview::format_memory(memory)) } }
        }
        (widgets::problems(snapshot, &overview.problems.iter().collect::<Vec<_>>()))
        (activity(snapshot, &Scope::All, "Dead letters", dead_letters))
        (consumers(snapshot, overview.consumers().collect()))
        (topics.titled("Topics"))
    }
}

fn topic_page(snapshot: &Snapshot, scope: &Scope, topic: &TopicStatus) -> Html {
    let partitions = topic
        .description
        .as_ref()
        .map_or(&[][..], |d| &d.partitions);
    let messages = |partition| scope.url(Some(List::Messages(Some(partition), None)));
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

fn consumer_page(snapshot: &Snapshot, scope: &Scope, consumer: &ConsumerProgress) -> Html {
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
    let catch_up = snapshot.rates.trend(consumer).to_string();
    html! {
        (activity(snapshot, scope, "Time to catch up", catch_up))
        (partitions.titled("Partitions"))
        @if !lanes.is_empty() {
            section.card #reports {
                h2 { "Reported by instances" }
                @for (name, lane) in lanes { (lane_report(&name, lane, consumer.at)) }
            }
        }
    }
}

fn lane_report(name: &str, lane: &LaneReport, now: SystemTime) -> Html {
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

/// Renders the current figures, one more figure, and the charts.
fn activity(snapshot: &Snapshot, scope: &Scope, extra_name: &str, extra_value: String) -> Html {
    let sample = snapshot.sample(scope);
    html! {
        (figures(&[
            ("Published/s", format_rate(sample.published)),
            ("Processed/s", format_rate(sample.processed)),
            ("Failures/s", format_rate(sample.failures)),
            ("Lag", sample.lag.to_string()),
            (extra_name, extra_value),
        ]))
        (charts(snapshot, scope))
    }
}

fn consumers(snapshot: &Snapshot, mut all: Vec<&ConsumerProgress>) -> Html {
    // A warning, such as one about dead letters, can concern no partition.
    let state = |c: &ConsumerProgress| {
        let mut problems = snapshot.latest.iter().flat_map(|(all, _)| &all.problems);
        let own = problems.find(|p| p.topic == c.topic && p.consumer.as_ref() == Some(&c.consumer));
        overview::first_cause(c).min(own.map_or(Cause::Healthy, |problem| problem.cause))
    };

    // Consumers in the same state keep their order, so that their rows do not move.
    all.sort_by_cached_key(|c| state(c));
    let scope = |c: &ConsumerProgress| Scope::consumer(&c.topic, &c.consumer);

    Table::new(&all)
        .column(
            "Consumer",
            "",
            |c| html! { (link(&scope(c), &c.consumer)) small { (escape(&c.topic)) } },
        )
        .column("State", "", |c| state_badge(state(c)))
        .column("Mode", "wide", |c| mode(c))
        .column("Instances", "number wide", |c| {
            overview::live_members(c).len()
        })
        .column("Processed/s", "number wide", |c| {
            format_rate(snapshot.sample(&scope(c)).processed)
        })
        .column("Failures/s", "number wide", |c| {
            format_rate(snapshot.sample(&scope(c)).failures)
        })
        .column("Retries", "number wide", |c| with_commas(c.retries))
        .column("Dead letters", "number wide", |c| format_dead_letters(&[c]))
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
