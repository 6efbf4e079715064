"""Files of documents as people have them, read and written a document at a time.

    reading         the door: looks files over, then reads them, one or the files of a folder
    folders         which files of a folder are read
    sources         a file opened: decompressed by what it holds, decoded, as a stream of UTF-8
    encodings       the encoding of a text that does not tell it
    json_documents  NDJSON, JSON arrays, objects one after the other
    extended_json   the tags of mongoexport that the server does not know
    substitutes     what takes the place of NaN, and of names with `$`
    text_tables     CSV and its kin cut into rows; `dialects` finds what separates their columns
    spreadsheets    Excel and OpenDocument, with the extra `excel`; `formulas`, `open_document` and `binary_workbook`
                    fill its gaps
    tables          rows with names made into documents; `headers` finds the names, `paths` makes objects of them
    odd_rows        rows of units and of totals
    formula_guard   the apostrophe before a text that a spreadsheet would run
    shapes          what a cell looks like; `written_numbers` and `written_dates` know how people write these
    columns         how a column is written, as all its cells tell
    column_readers  what makes values of its cells; `cells` makes one
    repeated_ids    finds an `_id` that two documents have
    notes           what there is to tell and to ask
    names           of formats and types, for the command line
    outputs         writing: a file appears under its name when it is whole
    table_output    CSV and TSV: a column for each path
    columnar        Parquet, with the extra `parquet`
    column_types    the types of the columns that are written, as they follow from all documents
    bad_file        the errors for files that cannot be read, and the records that the readers yield

Two rules hold everywhere. A document is made of a file only where there is one way to read it: where there are two,
the caller is asked, with the line, the value and the option that decides. And what was read is checked as the server
checks it, so that a fault is named by its line in the file, before anything is sent.
"""
