//! Tests of reading data files.

use super::*;

const CLEAN: &str = "owner,replicas,renewal\nacme,4,2027-01-07\n\"b, c\",3,\n";

fn parse(text: &str) -> Result<DataTable, String> {
    DataTable::parse("data_x", Path::new("x.csv"), text).map_err(|error| error.to_string())
}

#[test]
fn saved_and_typed_files_equal_the_clean_one() {
    let clean = parse(CLEAN).unwrap();
    assert_eq!(&*clean.pages[0], r#"[["acme",4,1799280000000],["b, c",3,null]]"#);
    let separated = |by: &str| CLEAN.replace(',', by).replace(&format!("b{by} c"), "b, c");
    for variant in [
        format!("\u{feff}{}", CLEAN.replace('\n', "\r\n")),
        CLEAN.replace('\n', "\r"),
        CLEAN.trim_end().to_owned(),
        CLEAN.replace('\n', ",,\n\n,,,,\n  \n"),
        CLEAN.replace("owner,", " Owner , ").replace("acme,", "acme\u{a0}, "),
        CLEAN.replace(",2027-01-07", ", \"2027-01-07 00:00:00\""),
        separated(";"),
        separated("\t"),
        format!("sep=;\n{}", separated(";")),
        format!("Customers, January 2027\n\n{CLEAN}"),
        format!("Customers,,\nExported:,2027-01-01,\n,,\n{CLEAN}")
            .replace("3,\n", "3,\nowner,replicas,renewal\n"),
        format!(",{}", CLEAN.trim_end().replace('\n', "\n,")),
    ] {
        assert_eq!(parse(&variant).as_ref(), Ok(&clean), "{variant:?}");
    }
    let utf16 = format!("\u{feff}{CLEAN}");
    let utf16: Vec<_> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(decode(Path::new("x.csv"), &utf16).unwrap(), CLEAN);
    assert_eq!(decode(Path::new("x.csv"), b"a\nM\xfcller").unwrap_err().line, 2);
}

#[test]
fn title_as_wide_as_the_table_is_ignored_or_named() {
    let owners = "owner\nacme\nbeta\n";
    let plans = "owner,plan\nacme,gold\nbeta,free\n";
    for (title, table) in [
        ("Customers 2027\n\n", owners),
        ("sep=,\n", owners),
        ("# Who has left\n\"\"\n", owners),
        ("Customers\n\n", "id\n17\n18\n"),
        ("Customers, January 2027\n\n", plans),
        ("Customers, January 2027\n", plans),
        ("Exported:,2027-01-01\n,\n", plans),
    ] {
        assert_eq!(parse(&format!("{title}{table}")), parse(table), "{title}");
    }
    for (title, table) in [
        ("Customers\n\n", owners),
        ("Customers who have left\n", owners),
        ("Customers\n", "id\n17\n18\n"),
        ("Customers, by plan\n", plans),
    ] {
        let error = parse(&format!("{title}{table}")).unwrap_err();
        assert!(error.starts_with("x.csv:1:1: this row may be a title"), "{error}");
    }
    for table in [
        "owner\n\nacme\n\nbeta\n",
        "owner,plan\n\nacme,gold\nbeta,gold\n",
        "owner,seats\n\nacme,3\nbeta,4\n",
        "owner,seats\nacme,none\nbeta,4\n",
        "owner,Plan for 2027\nacme,gold\nbeta,free\n",
    ] {
        assert_eq!(parse(table).unwrap().columns[0].example, "acme", "{table}");
    }
}

#[test]
fn only_a_whole_column_of_plain_values_gets_a_type() {
    for (values, expected) in [
        ("1 -2", "[[1],[-2]]"),
        ("1 2.5", "[[1.0],[2.5]]"),
        ("1234567890123456789 2.5", r#"[["1234567890123456789"],["2.5"]]"#),
        ("TRUE false", "[[true],[false]]"),
        ("1 007", r#"[["1"],["007"]]"#),
        ("1 +49", r#"[["1"],["+49"]]"#),
        ("1 1e5", r#"[["1"],["1e5"]]"#),
        ("99999999999999999999", r#"[["99999999999999999999"]]"#),
        ("1970-01-02 1970-01-01T01:00:00+01:00", "[[86400000],[0]]"),
        ("1970-01-02 07/01/2027", r#"[["1970-01-02"],["07/01/2027"]]"#),
        ("07-01-27", r#"[["07-01-27"]]"#),
    ] {
        let table = parse(&format!("a\n{}", values.replace(' ', "\n"))).unwrap();
        assert_eq!(&*table.pages[0], expected);
    }
    assert_eq!(&*parse("a;b\n1,5;1.250\n").unwrap().pages[0], r#"[["1,5","1.250"]]"#);
}

#[test]
fn damaged_file_is_refused_with_its_line_and_cause() {
    for (text, expected) in [
        (" \n", "x.csv:1:1: the file is empty"),
        ("a,b\n1,2\n\n3", "x.csv:4:1: the row has 1 of the 2 columns"),
        ("a,b\n1,\"2\n3,4\n", "x.csv:2:1: a quote is not closed"),
        ("a,b\n1,2\n1,2,3\n", "x.csv:3:1: \"3\" is in column 3, which has no name"),
        ("a,b\nx,y,z\nx,y,z\n", "x.csv:2:1: \"z\" is in column 3, which has no name"),
        ("a,A\n1,2\n", "x.csv:1:1: two columns are named a"),
        ("acme,4\nb,3\n", "x.csv:1:1: \"4\" is not a name"),
        ("a\n\u{1}\n", "x.csv:2:1: the file has a control character"),
        (&"a\n".repeat(250_002), "x.csv:250002:1: the file has more than 250000 rows"),
    ] {
        let error = parse(text).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}
