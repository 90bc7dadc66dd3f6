//! A trie of subject filters. It finds an overlap without comparing each pair of filters.

use std::collections::BTreeMap;

/// Valid filters that do not overlap each other.
#[derive(Debug)]
pub(super) struct FilterTree<'a> {
    /// The first node is the root. With a flat list, a filter with very many tokens needs no recursion.
    nodes: Vec<Node<'a>>,
}

#[derive(Debug, Default)]
struct Node<'a> {
    /// The index of the node for each following token.
    children: BTreeMap<&'a str, usize>,
    /// One of the filters that begin with the tokens up to this node.
    example: &'a str,
    /// The filter that ends at this node.
    filter: Option<&'a str>,
}

impl Default for FilterTree<'_> {
    fn default() -> Self {
        Self { nodes: vec![Node::default()] }
    }
}

impl<'a> FilterTree<'a> {
    pub(super) fn insert(&mut self, filter: &'a str) {
        let mut index = 0;
        for token in filter.split('.') {
            let new = self.nodes.len();
            index = *self.nodes[index].children.entry(token).or_insert(new);
            if index == new {
                self.nodes.push(Node { example: filter, ..Node::default() });
            }
        }
        self.nodes[index].filter = Some(filter);
    }

    /// Returns a filter of the tree that has a subject in common with `filter`.
    pub(super) fn find_overlap(&self, filter: &str) -> Option<&'a str> {
        let mut matching = vec![&self.nodes[0]];
        for token in filter.split('.') {
            let mut next = Vec::new();
            for Node { children, .. } in matching {
                // A `>` on either side matches all remaining tokens, so any filter below that child overlaps.
                let matches_rest = if token == ">" { children.values().next() } else { children.get(">") };
                if let Some(index) = matches_rest {
                    return Some(self.nodes[*index].example);
                }
                if token == "*" {
                    next.extend(children.values());
                } else {
                    next.extend(children.get(token).into_iter().chain(children.get("*")));
                }
            }
            matching = next.into_iter().map(|index: &usize| &self.nodes[*index]).collect();
        }
        matching.into_iter().find_map(|node| node.filter)
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::filter::overlap;

    use super::*;

    #[test]
    fn the_tree_agrees_with_a_comparison_of_all_pairs() {
        // Build all filters of up to four tokens that begin with `a`, by extending each of the 17 shorter ones.
        let mut filters = vec!["a".to_owned()];
        for index in 0..17 {
            let start = filters[index].clone();
            if !start.ends_with('>') {
                filters.extend(["a", "b", "*", ">"].map(|token| format!("{start}.{token}")));
            }
        }
        for (first, second) in filters.iter().flat_map(|first| filters.iter().map(move |second| (first, second))) {
            let mut tree = FilterTree::default();
            tree.insert(first);
            if !overlap(first, second) {
                tree.insert(second);
            }
            for filter in &filters {
                let expected = overlap(first, filter) || !overlap(first, second) && overlap(second, filter);
                let found = tree.find_overlap(filter);
                assert_eq!(found.is_some(), expected, "{filter} in {first} and {second}");
                assert!(found.is_none_or(|found| overlap(found, filter)), "{filter}: {found:?}");
            }
        }
    }
}
