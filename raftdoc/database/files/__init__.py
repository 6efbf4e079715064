"""Files of any size, in the layout of MongoDB's drivers (GridFS). So drivers read what HTTP wrote, and the reverse.

    files               the operations that `api` calls
    layout              converts between files and their documents
    versions            the changes of one file name, one after the other
    upload              writes the chunks of a new version
    download            reads the bytes of a file
    garbage_collector   deletes the chunks that belong to no file any more
    rights              which rights an operation on files needs

1. **A version of a file never changes.** It has an id of its own, and all its chunks name that id. So a reader sees one
   version, whatever happens meanwhile, and chunks may be read from any node that has them.
2. **A file exists when its document does.** The document is written last, in the transaction that ends the earlier
   versions.
3. **What is to be deleted is noted before there is anything to delete**: at the beginning of a long upload, and in the
   transaction that ends a version. So nothing is left of an upload whose node is lost.

Where it is decided:

- which version of a file is read: `versions.FileVersions.newest`
- which shards have a file and its chunks: `versions.FileVersions.make_collections`
- when the chunks of a failed upload are deleted: `give_up` in `upload`, `tidy` in `garbage_collector`
"""
