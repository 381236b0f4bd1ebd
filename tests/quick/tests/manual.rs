//! Runs the manual's examples that need only `eggsctl`, and checks the rules for its pages.

use std::fs;
use std::path::{Path, PathBuf};

use eggs_tests::manual::{Reader, examples};
use eggs_tests::{checkout, files_below, scratch};

#[test]
fn commands_in_the_readme_work() {
    Reader::default().follow("README.md");
}

#[test]
fn commands_in_the_tour_work() {
    Reader::default().follow("docs/start/tour.md");
}

#[test]
fn commands_in_the_concepts_guide_work() {
    Reader::default().follow("docs/start/concepts.md");
}

#[test]
fn commands_in_the_install_guide_work() {
    Reader::default().follow("docs/start/install.md");
}

#[test]
fn commands_in_the_files_guide_work() {
    Reader::default().follow("docs/use/files.md");
}

#[test]
fn commands_in_the_history_guide_work() {
    Reader::default().follow("docs/use/history.md");
}

#[test]
fn commands_in_the_policies_guide_work() {
    Reader::default().follow("docs/use/policies.md");
}

#[test]
fn commands_in_the_quotas_guide_work() {
    Reader::default().follow("docs/use/quotas.md");
}

#[test]
fn commands_in_the_locks_guide_work() {
    Reader::default().follow("docs/use/locks.md");
}

#[test]
fn commands_in_the_dashboard_guide_work() {
    Reader::default().follow("docs/use/dashboard.md");
}

#[test]
fn commands_in_the_libraries_guide_work() {
    Reader::default().follow("docs/use/libraries.md");
}

#[test]
fn commands_in_the_backup_guide_work() {
    Reader::default().follow("docs/operate/backup.md");
}

#[test]
fn commands_in_the_access_guide_work() {
    Reader::default().follow("docs/operate/access.md");
}

#[test]
fn commands_in_the_guide_to_full_disks_work() {
    Reader::default().follow("docs/operate/full-disks.md");
}

fn follow_text(text: &str) {
    let directory = scratch();
    let page = directory.path().join("page.md");
    fs::write(&page, text).unwrap();
    Reader::default().follow(page);
}

#[test]
fn detached_cluster_receives_the_dashboard_certificate_options() {
    follow_text(
        "```console\n\
         $ eggsctl up -d --dashboard-certificate no.pem --dashboard-key no.pem # exits with 1\n\
         cannot read…/home/no.pem\n\
         ```\n",
    );
}

#[test]
#[should_panic(expected = "page.md:3: eggsctl ls /missing | cat\nended with Some(1)")]
fn failing_example_is_reported_with_its_location() {
    follow_text("```sh\neggsctl ls /\neggsctl ls /missing | cat\neggsctl ls /\n```\n");
}

#[test]
#[should_panic(expected = "page.md:2: echo six eggs\ndid not print 'hens'")]
fn example_with_unexpected_output_is_reported_with_its_location() {
    follow_text("```console\n$ echo six eggs\nsix…hens\n```\n");
}

fn pages_in(directory: &str) -> Vec<PathBuf> {
    let mut files = files_below(&checkout().join(directory));
    files.retain(|file| file.extension().is_some_and(|extension| extension == "md"));
    files
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn every_page_with_examples_has_a_test() {
    let sources = ["tests/quick", "tests/system"].map(|tier| files_below(&checkout().join(tier))).concat();
    let sources = sources.iter().filter(|source| source.ends_with("manual.rs"));
    let tests: String = sources.map(|source| read(source)).collect();
    for page in ["docs/start", "docs/use"].map(pages_in).concat() {
        let name = page.strip_prefix(checkout()).unwrap().display();
        let has_test = tests.contains(&format!("(\"{name}\")"));
        assert!(has_test || examples(&page).is_empty(), "no manual.rs has a test of {name}");
    }
}

/// Returns the lines of a page that are outside fenced code blocks.
fn prose(page: &Path) -> Vec<String> {
    let mut is_code = false;
    let mut lines = Vec::new();
    for line in read(page).lines() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code {
            lines.push(line.to_owned());
        }
    }
    lines
}

/// Returns the anchor that GitHub generates for `line`, if the line is a heading.
fn anchor_of(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim();
    let mut anchor = title.to_lowercase().replace(' ', "-");
    anchor.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
    Some(anchor)
}

fn link_resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    let has_anchor = || prose(&target).iter().any(|line| anchor_of(line).as_deref() == Some(anchor));
    target.exists() && (anchor.is_empty() || has_anchor())
}

#[test]
fn all_documentation_links_resolve() {
    let mut pages = pages_in("docs");
    pages.extend(
        ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"].map(|name| checkout().join(name)),
    );
    let mut broken = Vec::new();
    for page in pages {
        let text = prose(&page).join("\n");
        for (link, _) in text.split("](").skip(1).filter_map(|rest| rest.split_once(')')) {
            if !link.contains("://") && !link_resolves(&page, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}
