// Schema prints the tables of waljet as a migration for golang-migrate, or with -goose as one for goose.
//
//	go run example.com/waljet/cmd/schema >migrations/2_waljet.up.sql
//	go run example.com/waljet/cmd/schema -goose >migrations/00002_waljet.sql
//
// After an upgrade of the library, add a further migration in the same way. It changes only what is outdated.
package main

import (
	"flag"
	"fmt"
	"log"

	"example.com/waljet"
)

func main() {
	isForGoose := flag.Bool("goose", false, "add the annotations of goose")
	flag.Parse()
	if flag.NArg() > 0 {
		log.Fatalf("the argument %q is not expected; the only option is -goose", flag.Arg(0))
	}
	sql := waljet.Schema()
	if *isForGoose {
		// Otherwise goose would split the bodies of functions at their semicolons.
		sql = "-- +goose Up\n-- +goose StatementBegin\n" + sql + "-- +goose StatementEnd\n"
	}
	if _, err := fmt.Print(sql); err != nil {
		log.Fatal(err)
	}
}
