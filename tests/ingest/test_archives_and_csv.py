"""Compression, pipes, CSV dialects and column matching."""

import gzip
import io
import os
import threading
import zipfile

import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet
import zstandard

from ingest.loader import INTEGER, NUMBER, STRING, nullable


def zipped(members: dict[str, bytes], method: int = zipfile.ZIP_DEFLATED) -> bytes:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w", method) as archive:
        for name, content in members.items():
            archive.writestr(name, content)
    return out.getvalue()


def written(write) -> bytes:
    out = io.BytesIO()
    write(pa.table({"id": [1, 2], "px": [0.25, 0.5]}), out)
    return out.getvalue()


CSV = b"id,px\n1,0.25\n2,0.5\n"
NDJSON = b'{"id":1,"px":0.25}\n{"id":2,"px":0.5}\n'
FORMATS = [CSV, NDJSON, written(pyarrow.parquet.write_table), written(pyarrow.feather.write_feather)]
COMPRESSIONS = [gzip.compress, zstandard.compress, lambda content: zipped({"member": content})]


def test_every_compression_around_every_format_is_detected_by_content(loader):
    loader.create(id=INTEGER, px=NUMBER)
    contents = [compress(content) for compress in COMPRESSIONS for content in FORMATS]
    contents += [compress(CSV[:9]) + compress(CSV[9:]) for compress in COMPRESSIONS[:2]]
    loader.ingest(*(loader.write(f"file{number}", content) for number, content in enumerate(contents)), "--again")
    assert loader.columns() == {"id": [1, 2] * 14, "px": [0.25, 0.5] * 14}


def test_zip_members_load_in_order_and_are_named_in_errors(loader):
    loader.create(id=INTEGER, px=NUMBER)
    members = {"b/": b"", "b/2.csv": CSV, "__MACOSX/b/._2.csv": b"\0\5", "a.tsv": b"px\tid\n1\t3\n"}
    loader.refuse(loader.write("a.zip", zipped(members | {"c.csv": CSV + b"x,1\n"})), says=["row 3 of a.zip:c.csv", '"id"', "(value: x)"])
    loader.refuse(loader.write("a.zip", zipped(members | {"other": b"Prices\n"})), says=["a.zip:other"])
    loader.ingest(loader.write("a.zip", zipped(members)), "--skip-rows", "1")
    assert loader.columns()["id"] == [2, 3]


def test_notes_in_a_zip_are_skipped_and_text_files_with_rows_are_not(offline):
    notes = {"README": b"id,px\n", "terms.pdf": b"%PDF", "doc/Hinweise.txt": b"All prices are in euros, and net.\nNo warranty\n"}
    file = offline.write("a.zip", zipped(notes | {"a.csv": CSV, "b.txt": b"Trades of the day\nid,px\n3,1\n"}))
    offline.run("create", "s", "--from", file)
    assert offline.ingest(file).count("holds no rows") == 3
    assert offline.columns() == {"id": [1, 2, 3], "px": [0.25, 0.5, 1]}
    assert "no data files" in offline.ingest(offline.write("b.zip", zipped({"README": b"Prices\n"})), fails=True)


def test_second_layer_of_compression_is_refused(offline):
    offline.create(id=INTEGER, px=NUMBER)
    for outer in COMPRESSIONS:
        for inner in COMPRESSIONS:
            assert "compressed twice" in offline.ingest(offline.write("a", outer(inner(CSV))), fails=True)


def test_line_limit_applies_before_the_end_of_an_archive(offline):
    offline.create(id=INTEGER, px=NUMBER)
    # The truncated end would be another error.
    archive = zstandard.compress(CSV) + zstandard.compress(b"7" * (1 << 20)) * 70
    assert "line is longer than" in offline.ingest(offline.write("a", archive[:-1]), fails=True)


def test_truncated_or_corrupt_archive_loads_nothing(offline):
    offline.create(id=INTEGER, px=NUMBER)
    text = b"id,px\n" + b"".join(b"%d,1.5\n" % number for number in range(30_000))
    archives = [compress(text)[:-cut] for compress in COMPRESSIONS for cut in (1, 5_000)]
    # These still decompress to valid rows, so only the checksum shows the damage.
    archives += [stored.replace(b"\n777,", b"\n778,") for stored in (gzip.compress(text, 0), zipped({"a": text}, zipfile.ZIP_STORED))]
    for archive in archives:
        assert "[ingest_file_corrupt]" in offline.ingest(offline.write("a", archive), fails=True)
    assert '"end_offset":1,' in offline.run("show", "s", "--json")[0]


def test_standard_input_and_named_pipes(loader):
    loader.create(id=INTEGER, px=NUMBER)
    for content in (CSV, gzip.compress(NDJSON), zipped({"a": FORMATS[2]})):
        loader.ingest("-", "--again", given=content)
    loader.refuse("-", given=CSV + b"3,\n", says=["row 3 of standard input", '"px"'])
    os.mkfifo(loader.home / "pipe")
    threading.Thread(target=loader.write, args=("pipe", FORMATS[2]), daemon=True).start()
    loader.ingest("pipe", "--again")
    assert loader.columns()["id"] == [1, 2] * 4


def test_delimiters(offline):
    offline.create(id=INTEGER, note=STRING)
    for name, text in [("a.tsv", "id\tnote\n1\ta,b\n"), ("b.csv", '\ufeff"id";note\r\n2;a,b\r\n'), ("c", "id|note\n3|a,b")]:
        offline.ingest(offline.write(name, text))
    offline.ingest(offline.write("d", "id:note\n4:a,b\n"), "--delimiter", ":")
    offline.refuse(offline.write("e", "5;a,b\n"), "--no-header", says=["[ingest_csv_delimiter]"])
    offline.ingest("e", "--no-header", "--delimiter", ";")
    assert offline.columns() == {"id": [1, 2, 3, 4, 5], "note": ["a,b"] * 5}


def test_file_without_header(loader):
    loader.create(id=INTEGER, px=NUMBER, note=nullable(STRING))
    for options in ([], ["--ignore-extra-columns"]):
        loader.refuse(loader.write("a.csv", "\ufeff1,0.25\n2,0.5\n"), *options, says=["header", "--no-header"])
    loader.refuse(loader.write("b.csv", CSV), "--no-header", says=["is a header"])
    loader.refuse(loader.write("c.csv", "3,1,x,y\n"), "--no-header", says=['"column_4"'])
    loader.ingest("a.csv", "c.csv", "--no-header", "--ignore-extra-columns")
    assert loader.columns() == {"id": [1, 2, 3], "px": [0.25, 0.5, 1], "note": [None, None, "x"]}


def test_absent_and_extra_columns(loader):
    loader.create(id=INTEGER, note=nullable(STRING))
    files = [loader.write(f"file{number}", content) for number, content in enumerate(FORMATS)]
    for file in files:
        loader.refuse(file, says=[file, "px"])
    assert 'column "note" is absent' in loader.ingest(*files, "--ignore-extra-columns")
    loader.refuse(loader.write("a.csv", "note\nx\n"), says=['"id" is missing'])
    assert loader.columns() == {"id": [1, 2] * 4, "note": [None] * 8}


def test_malformed_csv_names_row_column_and_value(offline):
    offline.create(id=INTEGER, note=STRING)
    for line, says in [(b'2,"a"b', ['"note"', "closing quote"]), (b"2,caf\xe9", ['"note"', "UTF-8", "caf"]), (b"2,a,b", ["3 cells", "2,a,b"])]:
        offline.refuse(offline.write("a.csv", b'id,note\n1,"x\ny"\n' + line), says=["row 2 of a.csv", *says])
