package main

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

const riverSchema = "river"

// Kind makes an order a job of River.
func (order) Kind() string { return "bill" }

// riverOnce completes each job in the transaction of its effect.
func riverOnce(ctx context.Context, pool *pgxpool.Pool) error {
	return runRiver(ctx, func(ctx context.Context, job *river.Job[order]) error {
		return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			if err := insert(ctx, tx, job.Args); err != nil {
				return err
			}
			_, err := river.JobCompleteTx[*riverpgxv5.Driver](ctx, tx, job)
			return err
		})
	})
}

// riverAtLeastOnce is River's fastest setting: it completes many jobs with one statement, after their effects.
func riverAtLeastOnce(ctx context.Context, pool *pgxpool.Pool) error {
	return runRiver(ctx, func(ctx context.Context, job *river.Job[order]) error { return insert(ctx, pool, job.Args) })
}

// runRiver has the settings of River's own benchmark. Its many goroutines share the same number of connections as the
// handlers of the other contestants. River gets further connections for itself, so that it never waits behind them.
func runRiver(ctx context.Context, work func(context.Context, *river.Job[order]) error) error {
	pool, err := openPool(ctx, 4)
	if err != nil {
		return err
	}
	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(work))
	client, err := river.NewClient(riverpgxv5.New(pool), &river.Config{
		Schema: riverSchema, Workers: workers, FetchCooldown: 2 * time.Millisecond, FetchPollInterval: 20 * time.Millisecond,
		Queues: map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: 2000}},
	})
	if err != nil {
		return err
	}
	if err := migrate(ctx, pool); err != nil {
		return err
	}
	if err := fill(ctx, pool, client); err != nil {
		return err
	}
	if err := client.Start(ctx); err != nil {
		return err
	}
	<-client.Stopped()
	return errors.New("the client of River has stopped")
}

func migrate(ctx context.Context, pool *pgxpool.Pool) error {
	if _, err := pool.Exec(ctx, "CREATE SCHEMA "+riverSchema); err != nil {
		return err
	}
	migrator, err := rivermigrate.New(riverpgxv5.New(pool), &rivermigrate.Config{Schema: riverSchema})
	if err == nil {
		_, err = migrator.Migrate(ctx, rivermigrate.DirectionUp, nil)
	}
	return err
}

// fill gives the backlog to the queue, and lets the planner know of it.
func fill(ctx context.Context, pool *pgxpool.Pool, client *river.Client[pgx.Tx]) error {
	rows, _ := pool.Query(ctx, "SELECT payload FROM outbox ORDER BY payload -> 'number'")
	jobs, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) (river.InsertManyParams, error) {
		var order order
		err := row.Scan(&order)
		return river.InsertManyParams{Args: order}, err
	})
	if err != nil {
		return err
	}
	for some := range slices.Chunk(jobs, 5000) {
		if _, err := client.InsertManyFast(ctx, some); err != nil {
			return err
		}
	}
	_, err = pool.Exec(ctx, "ANALYZE")
	return err
}
