//! Positions the cards, links and namespace frames with dagre, clients to the left of servers.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use dagre::graph::{Graph, GraphOptions};
use dagre::layout::types::LabelPos;
use dagre::{EdgeLabel, GraphLabel, LayoutOptions, NodeLabel, RankDir};

use crate::view::{Card, Group, Link, MapView, Rect};

const CARD_WIDTH: i32 = 176;
const CARD_HEIGHT: i32 = 50;
const SERVICE_ROW_HEIGHT: i32 = 22;
const LABEL_WIDTH: f64 = 64.0;
const LABEL_HEIGHT: f64 = 28.0;
const MARGIN: i32 = 24;
const GRID_COLUMNS: i32 = 5;

pub(crate) fn arrange(view: &mut MapView) {
    if view.cards.is_empty() {
        return;
    }
    if !matches!(catch_unwind(AssertUnwindSafe(|| arrange_in_layers(view))), Ok(Some(()))) {
        arrange_in_grid(view);
    }
}

fn card_height(card: &Card) -> i32 {
    CARD_HEIGHT + if card.services.is_empty() { 0 } else { SERVICE_ROW_HEIGHT }
}

/// Returns dagre's names of the link's left and right cards.
fn link_ends(link: &Link) -> [String; 2] {
    if link.reversed { [link.to, link.from] } else { [link.from, link.to] }.map(card_key)
}

fn card_key(index: usize) -> String {
    format!("card{index}")
}

fn centered_rect(x: f64, y: f64, width: f64, height: f64) -> Rect {
    let [x, y, width, height] =
        [x - width / 2.0, y - height / 2.0, width, height].map(|value| value as i32);
    Rect { x, y, width, height }
}

/// Returns `None` if dagre left anything without a position.
fn arrange_in_layers(view: &mut MapView) -> Option<()> {
    let namespaces: BTreeSet<_> =
        view.cards.iter().map(|card| &card.vertex.namespace).filter(|it| !it.is_empty()).collect();
    let mut graph =
        Graph::with_options(GraphOptions { directed: true, multigraph: true, compound: true });
    for (index, card) in view.cards.iter().enumerate() {
        let (width, height) = (CARD_WIDTH.into(), card_height(card).into());
        graph.set_node(card_key(index), Some(NodeLabel { width, height, ..NodeLabel::default() }));
        if let Some(group) = namespaces.iter().position(|name| **name == card.vertex.namespace) {
            let group = format!("group{group}");
            graph.set_node(group.clone(), Some(NodeLabel::default()));
            graph.set_parent(&card_key(index), Some(&group));
        }
    }
    for (index, link) in view.links.iter().enumerate() {
        let [left, right] = link_ends(link);
        let label = EdgeLabel {
            width: LABEL_WIDTH,
            height: LABEL_HEIGHT,
            labelpos: LabelPos::Center,
            ..EdgeLabel::default()
        };
        graph.set_edge(left, right, Some(label), Some(&index.to_string()));
    }
    let options = LayoutOptions {
        rankdir: RankDir::LR,
        nodesep: 24.0,
        edgesep: 14.0,
        // The frames add ranks of their own.
        ranksep: if namespaces.is_empty() { 56.0 } else { 32.0 },
        marginx: MARGIN.into(),
        marginy: MARGIN.into(),
        ..LayoutOptions::default()
    };
    dagre::layout(&mut graph, Some(options));

    let rect_of = |key: String| {
        let node = graph.node(&key)?;
        Some(centered_rect(node.x?, node.y?, node.width, node.height))
    };
    for (index, namespace) in namespaces.into_iter().cloned().enumerate() {
        view.groups.push(Group { namespace, rect: rect_of(format!("group{index}"))? });
    }
    for (index, card) in view.cards.iter_mut().enumerate() {
        card.rect = rect_of(card_key(index))?;
    }
    for (index, link) in view.links.iter_mut().enumerate() {
        let [left, right] = link_ends(link);
        let edge = graph.edge(&left, &right, Some(&index.to_string()))?;
        link.label = centered_rect(edge.x?, edge.y?, LABEL_WIDTH, LABEL_HEIGHT);
        link.points = edge.points.iter().map(|point| [point.x as i32, point.y as i32]).collect();
        if link.reversed {
            link.points.reverse();
        }
    }
    let size = graph.graph_label::<GraphLabel>()?;
    (view.width, view.height) = (size.width as i32, size.height as i32);
    Some(())
}

/// Arranges the cards without links or frames. Their details still list the flows.
pub(crate) fn arrange_in_grid(view: &mut MapView) {
    view.notes.push("The layout failed. Select a card to see its flows.".to_owned());
    view.omitted_links += view.links.len();
    view.links.clear();
    view.groups.clear();
    let (column_width, row_height) =
        (CARD_WIDTH + MARGIN, CARD_HEIGHT + SERVICE_ROW_HEIGHT + MARGIN);
    view.width = MARGIN + GRID_COLUMNS * column_width;
    for (card, index) in view.cards.iter_mut().zip(0..) {
        let x = MARGIN + index % GRID_COLUMNS * column_width;
        let y = MARGIN + index / GRID_COLUMNS * row_height;
        card.rect = Rect { x, y, width: CARD_WIDTH, height: card_height(card) };
        view.height = y + row_height;
    }
}
