use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use weft_proto::api::workloads::{Edge, Vertex};

use super::*;

fn parse(query: &str) -> Result<MapQuery, String> {
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    MapQuery::parse(&pairs.map(|(name, value)| (name.into(), value.into())).collect::<Vec<_>>())
}

fn vertex(namespace: &str, name: &str) -> Vertex {
    Vertex {
        kind: if namespace.is_empty() { "External" } else { "Deployment" }.into(),
        namespace: namespace.into(),
        name: name.into(),
        labels: [("app".into(), name.into())].into(),
        replicas: 1,
    }
}

fn edge(from: usize, to: usize, port: u16, verdict: Verdict) -> Edge {
    Edge { from, to, port, verdict, protocol: "tcp".into(), ..Edge::default() }
}

fn shop() -> WorkloadGraph {
    let names = [("shop", "web"), ("shop", "db"), ("test", "curl"), ("system", "dns")];
    WorkloadGraph {
        vertices: names.map(|(namespace, name)| vertex(namespace, name)).into(),
        edges: vec![
            Edge { service: Some("shop/postgres".into()), ..edge(0, 1, 5432, Verdict::Allowed) },
            edge(2, 1, 5432, Verdict::Denied),
            edge(0, 3, 53, Verdict::Allowed),
            edge(2, 3, 53, Verdict::Unanswered),
        ],
        ..WorkloadGraph::default()
    }
}

/// Returns a graph with cycles, self-loops, duplicate edges and indices that are out of range.
fn random_graph(rng: &mut StdRng, namespaces: usize, size: usize, edges: usize) -> WorkloadGraph {
    let mut graph = WorkloadGraph::default();
    for index in 0..size {
        let namespace = "n".repeat(rng.random_range(0..=namespaces));
        graph
            .vertices
            .push(vertex(&namespace, &format!("w{index}{}", "-component".repeat(index % 7))));
    }
    for _ in 0..edges {
        let verdict = if rng.random_bool(0.1) { Verdict::Denied } else { Verdict::Allowed };
        graph.edges.push(Edge {
            service: rng.random_bool(0.3).then(|| "n/service".into()),
            ..edge(rng.random_range(0..=size), rng.random_range(0..=size), 80, verdict)
        });
    }
    graph
}

fn describe_links(view: &MapView) -> String {
    let name = |card: usize| &view.cards[card].vertex.name;
    let links = view.links.iter().map(|link| format!("{}>{}", name(link.from), name(link.to)));
    links.collect::<Vec<_>>().join(" ")
}

fn assert_readable(view: &MapView) {
    assert!(view.cards.len() <= cards::MAX_CARDS && view.links.len() <= links::MAX_LINKS);
    let labels = view.links.iter().map(|link| link.label);
    for rect in view.cards.iter().map(|card| card.rect).chain(labels) {
        assert!(rect.x >= 0 && rect.x + rect.width <= view.width);
        assert!(rect.y >= 0 && rect.y + rect.height <= view.height);
    }
    for link in &view.links {
        assert!(link.points.is_sorted_by(|a, b| a[0] != b[0] && (a[0] > b[0]) == link.reversed));
    }
    assert!(layout::is_untangled(view));
}

#[test]
fn filters_keep_matching_flows_and_their_peers() {
    for (query, expected) in [
        ("namespace=", "web>db web>dns curl>db curl>dns"),
        ("namespace=test", "curl>db curl>dns"),
        ("label=app=web", "web>db web>dns"),
        ("label=app,tier", ""),
        ("search=POSTGRES", "web>db curl>db"),
        ("focus=Deployment/system/dns", "web>dns curl>dns"),
        ("port=5432/TCP&verdict=denied", "curl>db"),
        ("port=udp", ""),
        ("dns=hide", "web>db curl>db curl>dns"),
        ("dns=hide&port=53", "web>dns curl>dns"),
        ("hide=Namespace/system", "web>db curl>db"),
        ("hide=Deployment/shop/db,Namespace/test,Deployment/shop/gone", "web>dns"),
    ] {
        assert_eq!(describe_links(&render(&shop(), &parse(query).unwrap())), expected, "{query}");
    }
}

#[test]
fn the_verdicts_of_hidden_flows_are_counted() {
    let view = render(&shop(), &parse("hide=Namespace/test&dns=hide").unwrap());
    assert_eq!(view.hidden, [(Verdict::Unanswered, 1), (Verdict::Denied, 1)].into());
    assert_eq!((view.flows, view.denied, view.namespaces.len()), (1, 0, 3));
}

/// Returns a graph in which `client` connects directly to three applications' ports with these names.
fn fan_out(client: &str, port_names: [&str; 3]) -> WorkloadGraph {
    let mut vertices = vec![vertex("infra", client)];
    vertices.extend(["a", "b", "c"].map(|name| vertex("shop", name)));
    vertices.push(vertex("", "192.0.2.1"));
    vertices.push(Vertex { kind: "Node".into(), ..vertex("", "nodes") });
    let edges = port_names.into_iter().zip(1..).map(|(name, to)| Edge {
        port_name: Some(name.into()),
        ..edge(0, to, 8080, Verdict::Allowed)
    });
    WorkloadGraph { vertices, edges: edges.collect(), ..WorkloadGraph::default() }
}

fn fold(graph: &WorkloadGraph) -> MapView {
    render(graph, &parse("scrapes=hide").unwrap())
}

#[test]
fn a_scraper_is_recognized_by_its_targets_or_its_label() {
    for (client, port_names, scrapes) in [
        ("collector", ["metrics", "http-envoy-prom", "http"], 3),
        ("vmagent", ["http"; 3], 3),
        ("collector", ["metrics", "http", "promotions"], 0),
        ("prometheus-adapter", ["http"; 3], 0),
    ] {
        assert_eq!(fold(&fan_out(client, port_names)).folded.scrapes, scrapes, "{port_names:?}");
    }
    let mut graph = fan_out("collector", ["main"; 3]);
    [graph.edges[0].port, graph.edges[1].port] = [9100, 9153];
    assert_eq!(fold(&graph).folded.scrapers, ["infra/collector"]);
    for query in ["", "scrapes=show", "scrapes=hide&port=9100"] {
        let view = render(&graph, &parse(query).unwrap());
        assert!(view.flows > 0 && view.folded == Folded::default(), "{query}");
    }
}

#[test]
fn an_ingress_controller_is_no_scraper() {
    let via_service = |from, to| Edge {
        service: Some("shop/service".into()),
        ..edge(from, to, 8080, Verdict::Allowed)
    };
    for (added, scrapes) in [
        (edge(4, 0, 443, Verdict::Allowed), 0),
        (edge(5, 0, 443, Verdict::Allowed), 0),
        (via_service(3, 1), 0),
        (via_service(3, 0), 3),
    ] {
        let mut graph = fan_out("proxy", ["http-metrics", "http-metrics", "http"]);
        graph.edges.push(added);
        assert_eq!(fold(&graph).folded.scrapes, scrapes, "{:?}", graph.edges.last());
    }
}

#[test]
fn only_scrapes_that_work_are_folded() {
    let scrape = edge(0, 1, 9100, Verdict::Allowed);
    for edge in [
        Edge { service: Some("shop/a".into()), ..scrape.clone() },
        Edge { to: 4, ..scrape.clone() },
        Edge { verdict: Verdict::Audited, ..scrape.clone() },
        Edge { verdict: Verdict::Unanswered, ..scrape.clone() },
        Edge { verdict: Verdict::Denied, ..scrape },
    ] {
        let mut graph = fan_out("prometheus", ["metrics"; 3]);
        graph.edges.push(edge);
        let MapView { links, folded, .. } = fold(&graph);
        assert_eq!((links.len(), folded.scrapes), (1, 3), "{:?}", graph.edges.last());
    }
}

#[test]
fn errors_name_the_invalid_parameter() {
    for query in
        ["port=65536", "port=80/x", "verdict=ok", "label=a!=b", "dns=1", "scrapes=1", "color=red"]
    {
        assert!(parse(query).unwrap_err().contains(query.split('=').next().unwrap()), "{query}");
    }
}

#[test]
fn a_large_graph_is_collapsed_until_a_namespace_is_chosen() {
    let graph = random_graph(&mut StdRng::seed_from_u64(0), 25, 500, 5000);
    let overview = render(&graph, &MapQuery::default());
    assert_eq!(overview.cards.len(), 26);
    assert_eq!(overview.cards.iter().map(|card| card.members).sum::<usize>(), 500);
    let view = render(&graph, &parse("namespace=n").unwrap());
    assert_eq!(
        view.cards.iter().filter(|card| card.members == 0).count(),
        graph.vertices.iter().filter(|vertex| vertex.namespace == "n").count()
    );
}

#[test]
fn the_fallback_grid_is_readable() {
    let mut view = render(&shop(), &MapQuery::default());
    layout::arrange_in_grid(&mut view);
    assert_readable(&view);
}

#[test]
fn random_graphs_have_a_readable_and_stable_layout() {
    let seeds = std::env::var("MAP_SEEDS").map_or(50, |seeds| seeds.parse().unwrap());
    let mut without_frames = 0;
    for seed in 0..seeds {
        let mut rng = StdRng::seed_from_u64(seed);
        let size = rng.random_range(0..[8, 30, 30, 200][seed as usize % 4]);
        let (namespaces, edges) = (rng.random_range(0..=size / 2), rng.random_range(0..=size * 4));
        let graph = random_graph(&mut rng, namespaces, size, edges);
        let query = parse(["", "namespace=n", "search=w1"][seed as usize % 3]).unwrap();
        let start = std::time::Instant::now();
        let view = render(&graph, &query);
        println!("seed {seed}: {} ms", start.elapsed().as_millis());
        assert!(view.notes.is_empty(), "{:?}", view.notes);
        assert_readable(&view);
        assert!(view == render(&graph, &query), "the layout changed between runs");
        let has_workloads = view.cards.iter().any(|card| !card.vertex.namespace.is_empty());
        without_frames += u64::from(has_workloads && view.groups.is_empty());
    }
    println!("{without_frames} of {seeds} maps have no frames");
    assert!(without_frames <= seeds / 10);
}
