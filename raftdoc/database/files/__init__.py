"""Files of any size, in the layout that drivers of MongoDB give them (GridFS): so these read what HTTP wrote, and the
other way round.

    layout      documents <-> files       versions       every change of a name, one after the other
    download    the bytes of a file       upload      the bytes of a new one
    garbage_collector  deletes the bytes that no file has any more
    files       what HTTP asks for        rights      who may do what with files

1. **A version of a file never changes.** It has an id of its own, and all its chunks name that id. So a reader sees one
   version, whatever happens meanwhile, and chunks may be read from any node that has them.
2. **A file is there when its document is**, which comes last, in one transaction with the end of the earlier versions.
3. **What is to be deleted is noted before there is anything to delete**: at the beginning of a long upload, and in the
   transaction that ends a version. So nothing is left of an upload whose node is lost.
"""
