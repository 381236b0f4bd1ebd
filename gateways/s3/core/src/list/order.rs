//! Interleaves the delete markers of a listing with its versions. `s3s` writes all markers first, but clients
//! such as `mc` assume that elements are in version order.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Element {
    Version,
    Marker,
}

/// The kinds of a listing's elements, in the required order.
#[derive(Debug, Clone, Default)]
pub struct VersionListOrder(Vec<Element>);

impl VersionListOrder {
    pub fn push(&mut self, element: Element) {
        self.0.push(element);
    }

    /// Reorders a response that `s3s` has written. A key cannot be mistaken for a tag, because its `<` is
    /// escaped.
    pub fn apply(&self, xml: &str) -> String {
        const MARKER_END: &str = "</DeleteMarker>";
        const VERSION_END: &str = "</Version>";
        let parts = split(xml, "<DeleteMarker>", MARKER_END)
            .and_then(|[head, markers, rest]| Some((head, markers, split(rest, "<Version>", VERSION_END)?)));
        let Some((head, markers, [middle, versions, tail])) = parts else { return xml.to_owned() };
        let mut markers = markers.split_inclusive(MARKER_END);
        let mut versions = versions.split_inclusive(VERSION_END);
        let elements = self.0.iter().filter_map(|element| match element {
            Element::Version => versions.next(),
            Element::Marker => markers.next(),
        });
        [head, middle].into_iter().chain(elements).chain([tail]).collect()
    }
}

/// Returns the text before a run of elements, the run itself, and the text after it.
fn split<'a>(xml: &'a str, start: &str, end: &str) -> Option<[&'a str; 3]> {
    let (before, rest) = xml.split_at(xml.find(start)?);
    let (run, after) = rest.split_at(rest.rfind(end)? + end.len());
    Some([before, run, after])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delete_markers_are_interleaved_with_versions() {
        let order =
            VersionListOrder(vec![Element::Version, Element::Marker, Element::Version, Element::Marker]);
        let markers = "<R><DeleteMarker>2</DeleteMarker><DeleteMarker>4</DeleteMarker><VersionIdMarker/>";
        assert_eq!(order.apply(markers), markers);
        assert_eq!(
            order.apply(&format!("{markers}<Version>1</Version><Version>3</Version></R>")),
            "<R><VersionIdMarker/><Version>1</Version><DeleteMarker>2</DeleteMarker><Version>3</Version>\
             <DeleteMarker>4</DeleteMarker></R>"
        );
    }
}
