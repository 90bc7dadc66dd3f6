//! Lists of databases that are written as one text, as in a variable or a file.

/// Splits a text into its URLs. A comma or a line break separates two of them, but a comma also separates the hosts of
/// one URL, and may be in its password or its options.
#[must_use]
pub fn split_urls(text: &str) -> Vec<String> {
    let mut urls: Vec<String> = Vec::new();
    for line in text.lines() {
        let before = urls.len();
        for piece in line.split(',').map(str::trim).filter(|piece| !piece.is_empty()) {
            let is_first = urls.len() == before;
            // A piece without a scheme continues the previous URL of its line, unless that URL is complete.
            match urls.last_mut().filter(|url| !is_first && !piece.contains("://") && !ends_in_database(url)) {
                Some(url) => url.extend([",", piece]),
                None => urls.push(piece.to_owned()),
            }
        }
    }
    urls
}

/// Returns whether a URL ends in a database name. A comma after the name starts the next item, even if that is not a
/// URL.
fn ends_in_database(url: &str) -> bool {
    url.split_once("://").is_some_and(|(_, rest)| rest.contains('/') && !rest.contains('?'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comma_separates_urls_only_where_it_cannot_belong_to_one() {
        let urls =
            ["postgres://u:p,w@a:1,b:2/shop", "postgresql://u@/x?host=c,d", "postgres://u@e,f", "postgres://g/h"];
        for separator in [",", ", ", "\n", ",\r\n"] {
            assert_eq!(split_urls(&urls.join(separator)), urls, "{separator:?}");
        }
        assert_eq!(split_urls("postgres://u@a/shop,b/shop"), ["postgres://u@a/shop", "b/shop"]);
        assert_eq!(split_urls("postgres://u@a\nb"), ["postgres://u@a", "b"]);
        assert_eq!(split_urls(" , "), [""; 0]);
    }
}
