//! Removes the keys from a page of a listing that `object_store` cannot represent, because one of them would fail the whole page.
//!
//! Every service allows keys such as `backups//notes.txt`. Ferrite writes none, so they belong to other programs.

use object_store::path::Path;

use super::response::element;

/// Each kind of entry with the element that has its key: first those of S3 and GCS, then those of Azure.
const ENTRIES: [(&str, &str); 4] = [
    ("Contents", "Key"),
    ("CommonPrefixes", "Prefix"),
    ("Blob", "Name"),
    ("BlobPrefix", "Name"),
];

pub fn without_invalid_keys(page: &str) -> String {
    ENTRIES.into_iter().fold(page.to_owned(), |page, (entry, key)| {
        let (start, end) = (format!("<{entry}>"), format!("</{entry}>"));
        let keep = |part: &'_ str| match part.rsplit_once(&start) {
            Some((before, entry)) if !element(entry, key).is_some_and(is_valid) => before.len(),
            _ => part.len(),
        };
        page.split_inclusive(&end).map(|part| &part[..keep(part)]).collect()
    })
}

fn is_valid(key: &str) -> bool {
    quick_xml::escape::unescape(key).is_ok_and(|key| Path::parse(key).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_entries_that_are_no_path_disappear() {
        for (entry, key) in ENTRIES {
            let page = |keys: &[&str]| {
                let entries = keys
                    .iter()
                    .map(|name| format!("<{entry}><{key}>{name}</{key}><Size>1</Size></{entry}>"));
                format!(
                    "<Page><Prefix>db/</Prefix>{}<Next>db//z</Next></Page>",
                    String::from_iter(entries)
                )
            };
            let listed = [
                "db//notes",
                "db/mon/",
                "db/../x",
                "db/a&#13;",
                "db/ann&#39;s &amp; co",
                "db//",
            ];
            assert_eq!(without_invalid_keys(&page(&listed)), page(&[listed[1], listed[4]]));
        }
        let encoded = r#"<Blobs><Blob><Name Encoded="true">a%EF%BF%BF</Name></Blob></Blobs>"#;
        assert_eq!(without_invalid_keys(encoded), "<Blobs></Blobs>");
    }
}
