use std::collections::BTreeSet;

use expect_test::expect;
use serde_json::Value;

use super::*;

const LAB: &str = include_str!("../../../../../cli/tests/scheduler/lab.toml");

fn read(text: &str) -> Result<Vec<export::Object>, Failure> {
    let source = Source { name: "site.toml".to_owned(), text: text.to_owned() };
    let objects = file::parse(&source)?;
    let site = request::build(&objects)
        .map_err(|failure| locate(&source, &objects, failure, &|it| request::build(it).err()))?;
    Ok(export::objects(site))
}

/// A new option must be added to the lab, which the CLI tests also send through a cluster.
#[test]
fn every_site_file_option_is_exported() {
    let objects = read(LAB).unwrap();
    assert_eq!(export::to_toml(&objects), LAB);
    assert_eq!(export::to_json(&objects), toml::from_str::<Value>(LAB).unwrap());
    let keys = |table: &Value| table.as_object().into_iter().flat_map(|it| it.keys().cloned()).collect::<Vec<_>>();
    for (section, schema) in schema::schema()["properties"].as_object().unwrap() {
        let options = keys(schema.get("properties").unwrap_or(&schema["additionalProperties"]["properties"]));
        let exported: BTreeSet<_> =
            objects.iter().filter(|it| it.section == section).flat_map(|it| keys(&it.value)).collect();
        assert_eq!(Vec::from_iter(exported), options, "{section}");
    }
}

#[test]
fn a_site_file_error_names_its_line() {
    for (text, line) in [
        ("[policy]\norder = fair", 2),
        ("\n[tenant.a]", 2),
        ("[[tenants]]\nname = 'a'", 1),
        ("[tenants.a]\nweight = 1\nwieght = 2", 3),
        ("[tenants.a]\nweight = 1\nbudget = 'lots'\nmax-limit = '1h'", 3),
        ("[tenants.a]\nweight = -1\nbudget = 'lots'", 2),
        ("[tenants.a]\nmax-limit = 60", 2),
        ("[tenants.a]\nmax-limit = '1h'\nmax_limit = '2h'", 3),
        ("[tenants.a]\nmembers = ['']", 2),
        ("[priorities.a]\npreempts = true", 1),
        ("[priorities.a]\npreempts = true\nvalue = 'high'", 3),
        ("[licenses]\na = 1\nb = -1", 3),
        ("[roles]\ndefault-role = 'none'", 2),
        ("[defaults]\nnice = 1\nhold = true", 3),
        ("[defaults]\nenv = ['HOME']\nnice = 1", 2),
        ("[defaults]\nmount = 'data'", 2),
    ] {
        let message = read(text).err().expect(text).message;
        assert!(message.starts_with(&format!("site.toml, line {line},")), "{text}: {message}");
    }
    assert!(read("# nothing\n").is_err());
}

#[test]
fn a_diff_shows_changed_values_and_ignores_their_spelling() {
    let before = read("tenants.a = { weight = 2, max-limit = '60m', guarantee = 'h100:8' }\nlicenses.x = 1").unwrap();
    let after = read("tenants.a = { weight = 3, max_limit = '1h', guarantee.h100 = 8 }\ntenants.'b.c' = {}").unwrap();
    let text: String = diff::changes(&before, &after).iter().map(|(path, change)| change.text(path)).collect();
    expect![[r#"
        - licenses.x = 1
        + [tenants."b.c"]
          [tenants.a]
        -   weight = 2
        +   weight = 3
    "#]]
    .assert_eq(&text);
}
